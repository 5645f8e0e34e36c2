package produce

import (
	"testing"

	"peregrine/wire"
)

// A loop validates a send, and appends it only at the end of its iteration.
func TestSendThatOverlapsTheDeletionOfItsTopic(t *testing.T) {
	for _, properties := range []string{"", "DELAY\x011\x02", "TIMER_DELAY_SEC\x011\x02", "TRAN_MSG\x01true\x02PGROUP\x01p\x02"} {
		s, p := open(t)
		topic := p.SetTopic(t, "Brief", "")
		b := s.NewBatch()
		if err := b.Add(request("Brief", properties)); err != nil {
			t.Fatal(err)
		}
		if err := p.Topics.Delete("Brief"); err != nil {
			t.Fatal(err)
		}
		if err := p.Store.DeleteTopic("Brief"); err != nil {
			t.Fatal(err)
		}
		end := p.Store.Wrote()
		b.Commit()
		if err := b.Result(0).Err; err == nil || err.Code != wire.ResponseTopicNotExist || p.Store.Wrote() != end {
			t.Errorf("%q: %v, and %d bytes follow the tombstone", properties, err, p.Store.Wrote()-end)
		}
		if !topic.Queue(0).Gone() || len(p.Store.QueuesOf("Brief")) > 0 {
			t.Errorf("%q: the deleted topic has got a new queue", properties)
		}
	}
}
