package commitlog

import (
	"sync"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

func withSyncFlush(set *base.Settings) { set.SyncFlush = true }

// openLog starts an empty log, which is stopped when the test ends.
func openLog(t *testing.T, fsys sysio.FS, set base.Settings) *CommitLog {
	t.Helper()
	l, _ := openLoggedLog(t, fsys, set, new(testutil.Log))
	return l
}

func openLoggedLog(t *testing.T, fsys sysio.FS, set base.Settings, lines *testutil.Log) (l *CommitLog, stop func()) {
	t.Helper()
	if err := base.MakeDir(fsys, set.LogDir); err != nil {
		t.Fatal(err)
	}
	env := storetest.QuietEnv(fsys, set)
	env.Logger = lines.Logger()
	l = New(env, storetest.WallClock)
	l.Prime()
	l.Start()
	stop = sync.OnceFunc(func() { l.Stop(); l.Close() })
	t.Cleanup(stop)
	return l, stop
}

func appendBody(t *testing.T, l *CommitLog, seq *Sequence, body string) message.PhyOffset {
	t.Helper()
	batch := []Message{{Queue: seq, Record: storetest.NewRecord("T", 0, body)}}
	if l.Append(batch); batch[0].Err != nil {
		t.Fatal(batch[0].Err)
	}
	return batch[0].PhyOffset
}
