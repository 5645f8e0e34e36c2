package datadir

import (
	"encoding/binary"
	"hash/crc32"
	"reflect"
	"slices"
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

func TestStateFileVersion1IsRead(t *testing.T) {
	want := []format.CorruptRange{
		{Phy: 100, Bytes: 10, Kind: format.CorruptData, Reason: "the body does not match its CRC"},
		{Phy: 200, Bytes: 20, Kind: format.CorruptRouting, Reason: "the head is damaged: it says T queue 1 offset 2"},
		{Phy: 300, Bytes: 30, Kind: format.CorruptQueueOffset,
			Reason: "the head is damaged: it says queue offset 9, it stands where 7 belongs"},
	}
	be := binary.BigEndian
	b := append([]byte("PEREGR\x00\x01"), make([]byte, 8+4+7*8+48)...) // zeros up to the end of the checkpoint
	b = be.AppendUint64(be.AppendUint64(b, 3), 3)
	for _, d := range want {
		b = be.AppendUint64(be.AppendUint64(b, uint64(d.Phy)), uint64(d.Bytes))
		b = append(be.AppendUint32(b, uint32(len(d.Reason))), d.Reason...)
	}
	b = be.AppendUint64(b, 0) // no queues
	st, err := decodeState(be.AppendUint64(b, uint64(crc32.Checksum(b, castagnoli))))
	if err != nil || !slices.Equal(st.Corrupt, want) {
		t.Fatalf("got %+v, %v", st, err)
	}
}

func FuzzStateFile(f *testing.F) {
	f.Add((&State{Queues: []QueueState{{Topic: "T"}}, Corrupt: []format.CorruptRange{{Reason: "x"}}}).Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if st, err := decodeState(b); err == nil && binary.BigEndian.Uint64(b) == stateMagic && !reflect.DeepEqual(st.Encode(), b) {
			t.Error("the encoding is not canonical")
		}
	})
}
