package node

import "peregrine/broker/tables/quota"

func (c *scrape) writeQuotas() {
	rates := collect(c, func(add func(quota.Usage, string, ...string)) {
		for _, u := range c.broker.QuotaUsages() {
			add(u, "", "subject", u.Subject, "rate", u.Rate)
		}
	})
	write(c, rates, "peregrine_quota_limit", "messages or bytes per second that a user or a topic may have",
		func(u quota.Usage) int64 { return u.PerSecond })
	write(c, rates, "peregrine_quota_used_total", "messages or bytes that have counted toward a quota",
		func(u quota.Usage) int64 { return u.Used })
	write(c, rates, "peregrine_quota_delayed_total", "requests after which a quota has slowed the client",
		func(u quota.Usage) int64 { return u.Delayed })
	write(c, rates, "peregrine_quota_rejected_total", "requests that a quota has rejected",
		func(u quota.Usage) int64 { return u.Rejected })

	shares := collect(c, func(add func(int64, string, ...string)) {
		for id, bytes := range c.broker.DiskShares() {
			add(bytes, "", "account", id.String())
		}
	})
	write(c, shares, "peregrine_disk_share_bytes", "bytes that a user has written into the last part of the disk", itself)
}
