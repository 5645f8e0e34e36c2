package store

import (
	"sync"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func withSyncFlush(set *settings) { set.syncFlush = true }

// openLog starts an empty log, which is stopped when the test ends.
func openLog(t *testing.T, fsys sysio.FS, set settings) *CommitLog {
	t.Helper()
	l, _ := openLoggedLog(t, fsys, set, new(testutil.Log))
	return l
}

func openLoggedLog(t *testing.T, fsys sysio.FS, set settings, lines *testutil.Log) (l *CommitLog, stop func()) {
	t.Helper()
	if err := makeDir(fsys, set.logDir); err != nil {
		t.Fatal(err)
	}
	env := QuietEnv(fsys, set)
	env.Logger = lines.Logger()
	l = NewLog(env, WallClock)
	l.Prime()
	l.start()
	stop = sync.OnceFunc(func() { l.stop(); l.Close() })
	t.Cleanup(stop)
	return l, stop
}

func appendBody(t *testing.T, l *CommitLog, seq *Sequence, body string) message.PhyOffset {
	t.Helper()
	batch := []Message{{Queue: seq, Record: NewRecord("T", 0, body)}}
	if l.Append(batch); batch[0].Err != nil {
		t.Fatal(batch[0].Err)
	}
	return batch[0].PhyOffset
}
