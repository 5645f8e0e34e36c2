package timer

import (
	"testing"
	"time"

	"peregrine/broker/delay"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// deliverAsMaster appends the delivery of a record of the timer queue.
func (b *fixture) deliverAsMaster(offset message.QueueOffset, sysFlag int32) {
	var v message.View
	u, err := b.queue().UnitAt(offset)
	testutil.Must(b.t, err)
	_, err = b.store.ReadRecord(nil, u.Phy, &v)
	testutil.Must(b.t, err)
	r, _ := delay.Restore(&v)
	r.Properties = append([]byte(string(nameDequeue)+"\x011\x02"), r.Properties...)
	r.PreparedTransactionOffset = u.Phy
	r.SysFlag = sysFlag
	b.put(r)
}

func TestSlaveDropsWhatItsLogShowsAsDone(t *testing.T) {
	for name, c := range map[string]struct {
		delivered message.QueueOffset
		sysFlag   int32
		pending   int64
		want      string
	}{
		"the first":                             {0, 0, 2, "a b c"},
		"a later one, long after a skipped one": {1, 0, 1, "b c"},
		"a commit that looks the same":          {1, message.SysFlagTransactionCommit, 3, "b a c"},
	} {
		scenario(t, func(t *testing.T, b *fixture) {
			b.restart(func() { b.asSlave = true })
			b.send("T", "a", time.Minute, 1)
			b.send("T", "b", 3*time.Minute, 1)
			b.send("T", "c", 4*time.Minute, 1)
			b.sleep(5 * time.Minute)
			b.deliverAsMaster(c.delivered, c.sysFlag)
			b.sleep(2 * time.Second)
			if got := b.Stats().Pending; got != c.pending {
				t.Errorf("%s: %d are pending", name, got)
			}

			// The delivery must be in the checkpoint before it leaves the log.
			b.expireLog()
			b.kill()
			b.Start()
			b.sleep(time.Second)
			b.expect(c.want)
		})
	}
}
