package pop

import (
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/message"
)

// A pop can come between the commit of an administrator's offsets and the call of Seek.
func TestMovedOffsetsTakeEffectOnce(t *testing.T) {
	target := map[message.QueueID]message.QueueOffset{0: 1}
	run(t, func(f *fixture) {
		f.put(0, "a", "b")
		f.ack(f.pop("a b")...)
		before := NewMark()
		f.ok(f.Offsets.Reset(account.None, "G", "T", target))
		f.put(0, "c")
		f.ack(f.pop("b c")...)
		f.ok(f.Seek("G", "T", target, before))
		f.put(0, "d")
		f.pop("d")
	})
	run(t, func(f *fixture) {
		f.put(0, "a")
		f.pop("a")
		f.Offsets.Set("source", "T", 0, 1)
		before := NewMark()
		f.ok(f.Offsets.Clone(account.None, "source", "G", "T"))
		f.put(0, "b")
		f.ack(f.pop("b")...)
		f.ok(f.Seek("G", "T", target, before))
		f.put(0, "c")
		f.pop("c")
	})
}
