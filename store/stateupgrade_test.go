package store

import (
	"encoding/binary"
	"hash/crc32"
	"path/filepath"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/storetest"
)

// A version 1 state file does not vouch for delivery times, even after a clean shutdown.
func TestVersion1StateWithDelayedMessagesForcesAScan(t *testing.T) {
	for topic, wantScan := range map[string]bool{"T": false, message.ScheduleTopic: true} {
		fsys, set := sysio.OS{}, storetest.Settings(t.TempDir())
		s := openTest(t, fsys, set)
		send(t, s, s.Queue(topic, 17), "later")
		mustDispatch(t, s, 0)
		closeTest(t, s, true)

		// Without corrupt ranges, the versions differ only in the magic and the checksum.
		path := filepath.Join(s.set.Root, datadir.StateName)
		b, err := sysio.ReadFile(fsys, path)
		if err != nil {
			t.Fatal(err)
		}
		b = b[:len(b)-8]
		b[7] = 1
		writeRaw(t, fsys, path, 0, binary.BigEndian.AppendUint64(b, uint64(crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))))

		for start, want := range []bool{wantScan, false} {
			s = openTest(t, fsys, set)
			if scanned := s.Recovery().From == 0; scanned != want {
				t.Errorf("%s, start %d: scanned is %v, want %v", topic, start, scanned, want)
			}
			closeTest(t, s, true)
		}
	}
}
