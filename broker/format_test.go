package broker_test

import (
	"errors"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/topics"
	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// appendNewerRecord does what a master of a later release would do.
func appendNewerRecord(t *testing.T, b *Broker, topic string) {
	body := []byte{2, 'n', 'e', 'w'}
	batch := []store.Message{{
		Record: message.Record{Topic: []byte(topic), Body: body, BodyCRC: message.BodyCRC(body)},
		Queue:  b.Store.Queue(topic, 0).Sequence(), Accepted: true,
	}}
	b.Parts().Engine.Gate().Appended(b.Store.Append(batch))
	b.Parts().Engine.WakeDispatcher()
	if batch[0].Err != nil {
		t.Fatal(batch[0].Err)
	}
}

// If the broker skipped such a record, a deleted user could send again, or acknowledged messages
// would come back.
func TestRecordOfANewerReleaseIsNotSkipped(t *testing.T) {
	t.Parallel()
	for _, topic := range []string{statelog.Topic, topics.PopLogTopic} {
		t.Run(topic+" stops a start", func(t *testing.T) {
			t.Parallel()
			b := Start(t)
			b.Persist()
			appendNewerRecord(t, b, topic)
			disk := b.Disk.(*faultfs.FS).Kill()
			for range 2 { // the first attempt must leave the record for the next
				if err := TryStart(t, OnDisk(disk)); !errors.Is(err, dataformat.ErrNewer) {
					t.Fatalf("the start has ended with %v", err)
				}
			}
		})
		t.Run(topic+" ends a slave", func(t *testing.T) {
			t.Parallel()
			master, slave := Start(t, AsReplica()).Pair()
			appendNewerRecord(t, master, topic)
			testutil.Eventually(t, "the failure", func() bool { return slave.Fatal.Load() != nil })
			if err := *slave.Fatal.Swap(nil); !errors.Is(err, dataformat.ErrNewer) {
				t.Errorf("the slave has failed with %v", err)
			}
		})
	}
}
