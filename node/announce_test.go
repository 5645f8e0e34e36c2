package node

import (
	"io"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestTheStartTimesAFewSyncsIfSendsWaitForThem(t *testing.T) {
	const syncTime = 20 * time.Millisecond
	slow := faultfs.Fault{Op: faultfs.OpDatasync, Wait: func() { time.Sleep(syncTime) }}
	for name, c := range map[string]struct {
		mode       string
		fault      faultfs.Fault
		want, took time.Duration
	}{
		"a slow disk": {config.SyncFlush, slow, syncTime, 3 * syncTime},
		"a full disk": {config.SyncFlush, faultfs.Fault{Op: faultfs.OpWrite, Err: syscall.ENOSPC}, 0, 0},
		"ASYNC_FLUSH": {config.AsyncFlush, slow, 0, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := faultfs.New()
			disk.Inject(c.fault)
			n := &Node{cfg: new(config.Config), machine: Machine{FS: disk}, logger: slog.New(slog.DiscardHandler)}
			n.cfg.StorePathRootDir = "/a/new/store"
			n.cfg.FlushDiskType = c.mode

			began := time.Now()
			testutil.Equal(t, name+": the time of a sync", n.probeSync(), c.want)
			testutil.Equal(t, name+": the delay of the start", time.Since(began), c.took)
		})
	}
}

func TestTheStartAndStallsSayWhatABlockingSenderCanReach(t *testing.T) {
	t.Parallel()
	const sentence = "one blocking sender reaches at most"
	s := startServer(t)
	s.node.announce(io.Discard, "", 0)
	s.printed(&s.log, "("+sentence+")")
	s.awaitCommand("stalls", sentence, "flushDiskType=ASYNC_FLUSH")

	s.awaitCommand("config set flushDiskType=ASYNC_FLUSH --yes")
	testutil.Eventually(t, "a report without the time of a sync", func() bool {
		text, err := s.command("stalls")
		return err == nil && !strings.Contains(text, sentence)
	})

	s.node.syncTime = 40 * time.Millisecond
	s.node.announce(io.Discard, "", 0)
	s.printed(&s.log, `(WARN.*the disk syncs slowly.*at most about 25 messages a second)`)
}
