package harness

import (
	"strings"
	"testing"

	"peregrine/wire"
)

type Rates = wire.UpdateQuotaRequestHeader

func PerSecond(n int64) *int64 { return &n }

func (c *Client) SetQuota(h Rates) { c.MustCall(wire.RequestUpdateQuota, h, "") }

func ExpectBusy(t *testing.T, cmd *wire.Command, remark string) {
	t.Helper()
	if wire.ResponseCode(cmd.Code) != wire.ResponseSystemBusy || !strings.Contains(string(cmd.Remark), remark) {
		t.Errorf("code %d %q, want SYSTEM_BUSY with %q", cmd.Code, cmd.Remark, remark)
	}
}

const InAnHour = "UNIQ_KEY\x01id\x02TIMER_DELAY_SEC\x013600\x02"

// Used returns the total of one rate of the only subject that has a quota.
func (b *Broker) Used(rate string) int64 {
	for _, usage := range b.QuotaUsages() {
		if usage.Rate == rate {
			return usage.Used
		}
	}
	return 0
}
