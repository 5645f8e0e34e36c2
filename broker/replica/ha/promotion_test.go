package ha

import (
	"fmt"
	"testing"

	"peregrine/wire"
)

func TestRecordsThatAPromotionLeftBehindNeedConsent(t *testing.T) {
	c, old, next, _ := pair(t, "allAckInSyncStateSet=false")
	common := next.Store.Wrote()
	c.with(func() { c.group.Epoch += wire.PromotionEpochs })
	u := Upstream{HAAddr: c.elect(next, 2)}
	end := old.put(300, "only in the old region")
	old.expectAck(end)
	next.put(7, "promoted")
	old.reopen()

	old.Config.TruncateFrom = int64(common) - 1 // left over from an earlier promotion
	afterRetention := Upstream{HAAddr: u.HAAddr, HasRange: true, First: end + 1, End: end + 2, Snapshots: true}
	for _, master := range []Upstream{u, afterRetention} {
		old.follow(1, master)
		old.expectError(fmt.Sprintf("keeping %d bytes", end-common))
		old.reopen()
		if old.Store.Wrote() != end {
			t.Fatal("the log has changed")
		}
	}
	old.Config.TruncateFrom = int64(common)
	old.followAfterReset(1, u)
	old.expectCopy(next)
}
