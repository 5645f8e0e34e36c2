package datadir

import (
	"reflect"
	"testing"

	"peregrine/store/format"
)

func TestStateFileRoundTrip(t *testing.T) {
	want := &State{
		Running: true, Boot: "b", Run: 7, MinPhy: 1, End: 2, TailCRC: 3, LastStore: 4, SegmentBytes: 5, QueueFileBytes: 6,
		Checkpoint: format.Checkpoint{
			PhysicMsgTimestamp: 1, LogicsMsgTimestamp: 2, IndexMsgTimestamp: 3,
			MasterFlushedOffset: 4, ConfirmPhyOffset: 5, LogicsPhysicalOffset: 6,
		}, CorruptCount: 9,
		Corrupt: []format.CorruptRange{{Phy: 8, Bytes: 9, Kind: format.CorruptQueueOffset, Reason: "r", HeaderCRC: 0xF1020304}},
		Queues: []QueueState{{Topic: "%RETRY%订单", ID: 3, FirstFile: -1, Next: 4},
			{Topic: "T", Min: 1, Max: 2, Next: 3, Last: format.Unit{Phy: 5, Size: 6, Tags: -7}}},
	}
	text := want.Encode()
	got, err := decodeState(text)
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("%+v, %v", got, err)
	}
	for i := range text {
		if _, err := decodeState(text[:i]); err == nil {
			t.Fatalf("a prefix of %d bytes is accepted", i)
		}
		corrupt := append([]byte(nil), text...)
		corrupt[i] ^= 0x40
		if _, err := decodeState(corrupt); err == nil {
			t.Fatalf("corruption of byte %d is not detected", i)
		}
	}
}

func FuzzStateFile(f *testing.F) {
	f.Add((&State{Queues: []QueueState{{Topic: "T"}}, Corrupt: []format.CorruptRange{{Reason: "x"}}}).Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if st, err := decodeState(b); err == nil && !reflect.DeepEqual(st.Encode(), b) {
			t.Error("the encoding is not canonical")
		}
	})
}
