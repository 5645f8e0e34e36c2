package crashtest

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"strings"
	"syscall"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
)

// injector injects disk faults other than the crash itself.
type injector struct {
	r        *rand.Rand
	disk     *faultfs.FS
	removers []func()
	gates    []*faultfs.Gate
	hit      bool // a failure was injected, so errors are expected
	did      []string
	lies     bool // syncs do nothing; for testing the harness
}

const (
	logFiles   = "/data/commitlog/*"
	queueFiles = "/data/consumequeue/*/*/*"
)

func (t *injector) inject(f faultfs.Fault) {
	t.removers = append(t.removers, t.disk.Inject(f))
	t.did = append(t.did, fmt.Sprintf("fault: %s of %q after %d, %d times: %v, slow %v, short %d",
		f.Op, f.Path, f.After, f.Times, f.Err, f.Gate != nil || f.Wait != nil, f.Short))
	if f.Gate != nil {
		t.gates = append(t.gates, f.Gate)
	}
	t.hit = t.hit || f.Err != nil
}

// slow delays the operations that match f.
func (t *injector) slow(f faultfs.Fault) {
	if strings.HasPrefix(f.Path, "/data/commitlog") {
		f.Gate = faultfs.NewGate()
		time.AfterFunc(time.Duration(1+t.r.IntN(8))*time.Millisecond, f.Gate.Open)
	} else {
		// Virtual time stops while a goroutine waits for a mutex, which the slow operation may
		// hold. So yield instead of sleeping.
		yields := 1 + t.r.IntN(2000)
		f.Wait = func() {
			for range yields {
				runtime.Gosched()
			}
		}
	}
	t.inject(f)
}

// before injects faults for startup.
func (t *injector) before() {
	if t.lies {
		t.removers = append(t.removers, t.disk.Inject(faultfs.Fault{Op: faultfs.OpContentSync, Lie: true}))
	}
	if t.r.IntN(12) != 0 {
		return
	}
	op := faultfs.Op(1) << t.r.IntN(20)
	if t.r.IntN(2) == 0 {
		op = changing
	}
	t.inject(faultfs.Fault{Op: op, After: t.r.IntN(60), Times: 1 + t.r.IntN(3), Err: t.cause(), Short: t.r.IntN(40)})
}

func (t *injector) cause() error {
	return []error{syscall.EIO, syscall.ENOSPC, syscall.EIO, syscall.EMFILE}[t.r.IntN(4)]
}

// synced picks a pattern of files or directories whose syncs are delayed.
func (t *injector) synced() string {
	return [...]string{logFiles, queueFiles, "/data/commitlog", "/data/checkpoint"}[t.r.IntN(4)]
}

// deletable picks a pattern of files or directories that retention or an administrator deletes.
func (t *injector) deletable() string {
	return [...]string{logFiles, "/data/commitlog", queueFiles, "/data/consumequeue/*", "/data/consumequeue", "/data/index/*",
		"/data/peregrine.deleted*"}[t.r.IntN(7)]
}

// next injects a random fault during normal work. Some faults advance the clock before it returns.
func (t *injector) next() {
	switch t.r.IntN(15) {
	case 0, 1, 2: // slow syncs: the log grows while one is under way
		t.slow(faultfs.Fault{Op: faultfs.OpContentSync | faultfs.OpSyncDir, Path: t.synced(), Times: 1 + t.r.IntN(2)})
	case 3: // a sync of the log fails: the process ends
		t.inject(faultfs.Fault{Op: faultfs.OpContentSync | faultfs.OpSyncDir, Path: logFiles, After: t.r.IntN(3),
			Times: 1, Err: syscall.EIO})
	case 4: // a slow sync that fails
		t.slow(faultfs.Fault{Op: faultfs.OpContentSync, Path: t.synced(), After: t.r.IntN(4), Times: 1, Err: syscall.EIO})
	case 5, 6: // queues cannot be written or synced for a while
		t.inject(faultfs.Fault{Op: faultfs.OpWrite | faultfs.OpTruncate | faultfs.OpMkdir | faultfs.OpOpen, Path: queueFiles,
			Times: 1 + t.r.IntN(5), Err: t.cause(), Short: t.r.IntN(100)})
	case 7:
		t.inject(faultfs.Fault{Op: faultfs.OpContentSync, Path: queueFiles, After: t.r.IntN(3), Times: 1, Err: syscall.EIO})
	case 8: // new segments cannot be created
		t.inject(faultfs.Fault{Op: faultfs.OpAllocate | faultfs.OpOpen | faultfs.OpTruncate | faultfs.OpMap | faultfs.OpPopulate,
			Path: logFiles, Times: 1 + t.r.IntN(3), Err: t.cause()})
	case 9: // affects only pwrite mode
		t.inject(faultfs.Fault{Op: faultfs.OpWrite, Path: logFiles, After: t.r.IntN(3), Times: 1, Err: t.cause(), Short: t.r.IntN(4000)})
	case 10: // the disk is full for a while
		t.hit = true
		u, _ := t.disk.DiskUsage(root)
		t.did = append(t.did, "the disk is nearly full for a while")
		t.disk.SetCapacity(u.Used+int64(t.r.IntN(8))*sysio.PageSize, 0)
		t.removers = append(t.removers, func() { t.disk.SetCapacity(0, 0) })
		time.AfterFunc(time.Duration(t.r.IntN(3000))*time.Millisecond, func() { t.disk.SetCapacity(0, 0) })
	case 11: // index files cannot be created, written or synced
		t.inject(faultfs.Fault{Op: changing, Path: "/data/index/*", After: t.r.IntN(5), Times: 1 + t.r.IntN(3), Err: t.cause(),
			Short: t.r.IntN(100)})
	case 12: // deletions or their directory syncs fail
		t.inject(faultfs.Fault{Op: faultfs.OpRemove | faultfs.OpSyncDir, Path: t.deletable(), After: t.r.IntN(4),
			Times: 1 + t.r.IntN(3), Err: syscall.EIO})
	case 13: // slow deletions
		t.slow(faultfs.Fault{Op: faultfs.OpRemove | faultfs.OpSyncDir, Path: t.deletable(), After: t.r.IntN(4), Times: 1})
	case 14:
		t.inject(faultfs.Fault{Op: 1 << t.r.IntN(20), After: t.r.IntN(10), Times: 1, Err: t.cause(), Short: t.r.IntN(4000)})
	}
}

func (t *injector) openGates() {
	for _, g := range t.gates {
		g.Open()
	}
}

// end removes all faults and releases blocked operations.
func (t *injector) end() {
	for _, remove := range t.removers {
		remove()
	}
	t.removers = nil
	t.openGates()
	synctest.Wait()
}
