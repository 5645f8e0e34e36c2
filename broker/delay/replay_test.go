package delay

import (
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// copyOf appends the delivery of m, as a master would, which names a source.
func (b *fixture) copyOf(m store.Message, named message.PhyOffset) store.Message {
	m.Topic = []byte("T")
	m.QueueID++
	m.PreparedTransactionOffset = named
	batch := []store.Message{m}
	b.append(batch)
	return batch[0]
}

func TestSlaveCountsTheCopiesInItsLog(t *testing.T) {
	for name, c := range map[string]struct {
		master  func(b *fixture, sent []store.Message)
		pending int64
		want    string
	}{
		"a named copy":                {func(b *fixture, sent []store.Message) { b.copyOf(sent[0], sent[0].PhyOffset) }, 2, "[a b c]"},
		"a copy that names no source": {func(b *fixture, sent []store.Message) { b.copyOf(sent[0], 0) }, 2, "[a b c]"},
		"the master skips a message":  {func(b *fixture, sent []store.Message) { b.copyOf(sent[1], sent[1].PhyOffset) }, 1, "[b c]"},
		"a record names something else": {func(b *fixture, sent []store.Message) { b.copyOf(sent[1], sent[1].PhyOffset+1) }, 3,
			"[b a b c]"},
		"Apache RocketMQ skips a message": {func(b *fixture, sent []store.Message) {
			copied := b.copyOf(sent[1], 0)
			time.Sleep(2 * time.Second)
			testutil.Must(b.t, b.service.Mirror([]byte(`{"offsetTable":{1:1}}`), copied.PhyOffset))
		}, 1, "[b c]"},
	} {
		synctest.Test(t, func(t *testing.T) {
			b := start(t, faultfs.New(), options{slave: true})
			defer b.stop()
			b.send(4, "takes the offset 0")
			sent := []store.Message{b.send(1, "a"), b.send(1, "b"), b.send(1, "c")}
			time.Sleep(2 * time.Second)
			c.master(b, sent)
			time.Sleep(2 * time.Second)
			if got := b.service.Stats().Levels[0].Pending(); got != c.pending {
				t.Errorf("%s: %d are pending before the promotion", name, got)
			}
			b.service.Start()
			b.expect(time.Second, 1, c.want)
		})
	}
}

// tornJournal has lost whatever was at an offset.
type tornJournal struct {
	statelog.Journal
	at message.PhyOffset
}

func (j tornJournal) Holes(message.PhyOffset) []statelog.Hole {
	return []statelog.Hole{{Start: j.at, End: j.at + 1}}
}

func TestCopyAfterAHolePassesNoOtherMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{slave: true})
		defer b.stop()
		b.service.Stop()
		b.send(1, "a")
		second := b.send(1, "b")
		time.Sleep(2 * time.Second)
		o := b.service.opts
		o.Journal = tornJournal{o.Journal, b.copyOf(second, second.PhyOffset).PhyOffset - 1}
		synctest.Wait()
		var err error
		b.service, err = Open(o)
		testutil.Must(t, err)
		b.service.Start()
		b.expect(time.Second, 1, "[b a b]")
	})
}

// This happens in a rolling change of messageDelayLevel.
func TestSlaveFollowsAMasterWithAShorterLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{slave: true, levels: "1m"})
		defer b.stop()
		sent := b.send(1, "a")
		time.Sleep(2 * time.Second)
		b.copyOf(sent, sent.PhyOffset)
		time.Sleep(2 * time.Second)
		b.service.Start()
		b.expect(2*time.Minute, 1, "[a]")
	})
}
