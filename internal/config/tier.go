package config

import (
	"crypto/md5"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"
)

// TierBucket returns the parts of peregrine.tier if it names a bucket. The prefix has no slash at
// either end.
func (c *PeregrineConfig) TierBucket() (bucket, prefix string, ok bool) {
	rest, ok := strings.CutPrefix(c.Tier, "s3://")
	bucket, prefix, _ = strings.Cut(rest, "/")
	return bucket, strings.Trim(prefix, "/"), ok
}

func (l *loader) checkTier(c *Config) {
	bucket, _, isBucket := c.TierBucket()
	switch {
	case isBucket && (bucket == "" || strings.ContainsAny(bucket, "@:")), !isBucket && strings.Contains(c.Tier, "://"):
		l.failKey("peregrine.tier", c, "expected a directory or s3://BUCKET/PREFIX")
	case !isBucket && c.Tier != "":
		root, _ := filepath.Abs(c.StorePathRootDir)
		dir, _ := filepath.Abs(c.Tier)
		if inside, err := filepath.Rel(root, dir); err == nil && filepath.IsLocal(inside) {
			l.failKey("peregrine.tier", c, "expected a directory outside storePathRootDir, best on another disk")
		}
	}
	for _, key := range []string{"peregrine.tierEndpoint", "peregrine.tierRegion", "peregrine.tierAddressing"} {
		if value := l.setting(key, c).Value; !isBucket && value != "" && value != "auto" {
			l.failKey(key, c, "this key applies only with peregrine.tier=s3://BUCKET/PREFIX; set that, or remove this key")
		}
	}
	if c.TierEndpoint != "" && !isHTTPEndpoint(c.TierEndpoint) {
		l.failKey("peregrine.tierEndpoint", c, "expected http://HOST:PORT or https://HOST:PORT")
	}
}

// isHTTPEndpoint reports whether text is an HTTP or HTTPS URL with neither a user nor a path.
func isHTTPEndpoint(text string) bool {
	u, err := url.Parse(text)
	if err != nil || (u.Scheme != "http" && u.Scheme != "https") {
		return false
	}
	return u.Host != "" && u.User == nil && strings.Trim(u.Path, "/") == ""
}

const (
	tieredPlugIn  = "org.apache.rocketmq.tieredstore.TieredMessageStore"
	posixProvider = "org.apache.rocketmq.tieredstore.provider.PosixFileSegment"
)

// ApacheTierDir returns the directory of this broker's topics in Apache RocketMQ's tier
// (PosixFileSegment), or "" if none is configured.
func (c *Config) ApacheTierDir() string {
	if c.MessageStorePlugIn != tieredPlugIn || c.TieredStorageLevel == "DISABLE" {
		return ""
	}
	hash := md5.Sum([]byte(c.BrokerClusterName))
	return filepath.Join(c.TieredStoreFilePath, fmt.Sprintf("%x_%s", hash[:4], c.BrokerClusterName), c.BrokerName)
}

// checkApacheTier makes peregrine's tier keep the promise of Apache's keys.
func (l *loader) checkApacheTier(c *Config) {
	switch {
	case c.MessageStorePlugIn != "" && c.MessageStorePlugIn != tieredPlugIn:
		l.failKey("messageStorePlugIn", c, "store plug-ins are Java classes and cannot be loaded; expected only "+tieredPlugIn)
	case c.ApacheTierDir() == "":
	case c.TieredBackendServiceProvider != posixProvider:
		l.failKey("messageStorePlugIn", c, "this plug-in is supported only with tieredBackendServiceProvider="+posixProvider+
			"; for another back end, remove it and set peregrine.tier")
	case c.TieredStoreFilePath == "":
		l.failKey("messageStorePlugIn", c,
			"this plug-in needs tieredStoreFilePath; set that key to the directory of Apache's tiered storage")
	default:
		if _, given := l.settings["peregrine.tierReservedTime"]; !given {
			c.TierReservedTime = c.TieredStoreFileReservedTime
		}
		if c.Tier == "" {
			c.Tier = c.ApacheTierDir() + ".peregrine"
			l.warn(l.setting("messageStorePlugIn", c), "Apache's tier is only read; new messages go to peregrine.tier="+c.Tier+
				", which all replicas must share")
		}
	}
}
