package store

import (
	"bytes"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// A corrupt checkpoint loses no record or offset. Recovery logs it and scans more, and the next
// clean shutdown writes a correct one.
func TestGarbageInTheCheckpoint(t *testing.T) {
	const future = 4_000_000_000_000
	for name, corrupt := range map[string]func(cp *format.Checkpoint, s *Store){
		"a time of the log in the future":    func(cp *format.Checkpoint, _ *Store) { cp.PhysicMsgTimestamp = future },
		"a time of the queues in the future": func(cp *format.Checkpoint, _ *Store) { cp.LogicsMsgTimestamp = future },
		"a time of the index in the future":  func(cp *format.Checkpoint, _ *Store) { cp.IndexMsgTimestamp = future },
		"a negative time":                    func(cp *format.Checkpoint, _ *Store) { cp.PhysicMsgTimestamp = -5 },
		"a time after the newest record":     func(cp *format.Checkpoint, s *Store) { cp.PhysicMsgTimestamp = s.LastStoreTime() + 1 },
		"a position after the log":           func(cp *format.Checkpoint, _ *Store) { cp.LogicsPhysicalOffset = 1 << 50 },
		"a position without a record": func(cp *format.Checkpoint, _ *Store) {
			cp.LogicsPhysicalOffset = 2*storetest.SegmentBytes + 3
		},
		"another record": func(cp *format.Checkpoint, _ *Store) {
			cp.LogicsPhysicalOffset, cp.LogicsMsgTimestamp = 2*storetest.SegmentBytes, 5
		},
		"a negative position": func(cp *format.Checkpoint, _ *Store) { cp.LogicsPhysicalOffset = -4096 },
		"noise": func(cp *format.Checkpoint, _ *Store) {
			*cp = format.DecodeCheckpoint(bytes.Repeat([]byte("A8?x"), format.CheckpointFieldBytes/4))
		},
	} {
		for end, leave := range map[string]func(fsys *faultfs.FS, s *Store) *faultfs.FS{
			"clean": func(fsys *faultfs.FS, s *Store) *faultfs.FS { closeTest(t, s, true); return fsys },
			"kill":  func(fsys *faultfs.FS, s *Store) *faultfs.FS { next := fsys.Kill(); s.abandon(); return next },
			"power cut": func(fsys *faultfs.FS, s *Store) *faultfs.FS {
				next := fsys.PowerCut(nil)
				s.abandon()
				return next
			},
		} {
			t.Run(name+", "+end, func(t *testing.T) {
				fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
				now := nowMillis() - 1_000_000 // records from the past
				s, err := open(fsys, set, quietLogger(), func() message.Millis { now += 2; return now }, nil)
				if err != nil {
					t.Fatal(err)
				}
				body := strings.Repeat("x", 3000)
				sendAll(t, s, "Early", "m", 5, end == "clean")
				var want []string
				for at := s.Wrote(); s.Wrote()+5000 < 2*storetest.SegmentBytes; {
					send(t, s, s.Queue("Middle", 0), body)
					if want = append(want, body); end == "clean" {
						mustDispatch(t, s, at)
						at = s.Wrote()
					}
				}
				late := strings.Repeat("y", 6000)
				sendAll(t, s, "Late", late, 5, true) // alone in the last file, which therefore reveals no missing units
				if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
					t.Fatal(err)
				}
				newest := s.LastStoreTime()
				cp := s.dir.Checkpoint.Written()
				corrupt(&cp, s)
				fsys = leave(fsys, s)
				path := filepath.Join(set.Root, format.CheckpointName)
				var b [format.CheckpointFieldBytes]byte
				cp.Encode(b[:])
				writeRaw(t, fsys, path, 0, b[:])

				var log bytes.Buffer
				s, err = open(fsys, set, slog.New(slog.NewTextHandler(&log, nil)), nowMillis, nil)
				if err != nil {
					t.Fatal(err)
				}
				// After a clean shutdown this mismatch is legitimate, and the whole log is scanned
				// anyway.
				if !strings.Contains(log.String(), path) && (name != "another record" || end != "clean") {
					t.Errorf("the file is not logged: %s", log.String())
				}
				if r := s.Recovery(); end != "clean" && (r.From != 0 || r.RedispatchFrom != 0) {
					t.Errorf("scan from %d and dispatch from %d miss records without units", r.From, r.RedispatchFrom)
				}
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				expectBodies(t, s, "Early", "m0", "m1", "m2", "m3", "m4")
				expectBodies(t, s, "Middle", want...)
				expectBodies(t, s, "Late", late+"0", late+"1", late+"2", late+"3", late+"4")
				if got, err := datadir.ReadCheckpoint(fsys, path); err != nil || got.PhysicMsgTimestamp > newest ||
					got.LogicsMsgTimestamp > newest || got.IndexMsgTimestamp > newest {
					t.Errorf("the checkpoint is %+v, %v; the newest record is of %d", got, err, newest)
				}
				closeTest(t, s, true)
				s = openTest(t, fsys, set)
				if r := s.Recovery(); !r.Clean || r.Checked > 0 {
					t.Errorf("the start after that: %+v", r)
				}
				s.abandon()
			})
		}
	}
}
