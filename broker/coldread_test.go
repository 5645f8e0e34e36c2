package broker

import (
	"io/fs"
	"sync/atomic"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/store/storetest"
	"peregrine/wire"
)

// A consumer that has fallen behind what a queue keeps in memory (4,096 units) is served by its loop, as long as the page cache
// has the rest: were it handed to the cold readers, which wait for a processor under load, it would fall behind for good.
func TestABacklogInThePageCacheNeedsNoColdReader(t *testing.T) {
	const count = 12_000
	dir := t.TempDir()
	b := startBroker(t, sysio.OS{}, dir)
	c := dial(t, b.addr, wire.EncodingBinary)
	c.makeTopic("Behind", 1)
	p := newPipeline(t, b, 64, wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, sendHeader("Behind", 0, "UNIQ_KEY\x01k\x02"), make([]byte, 128)))
	if err := p.run(count); err != nil {
		t.Fatal(err)
	}
	waitUntil(t, func() bool { return b.dispatcher.BehindBytes() == 0 })
	for offset := int64(0); offset < count; {
		for _, v := range records(t, c.pull(pullHeader("Behind", 0, offset, "*")).Body) {
			if int64(v.QueueOffset) != offset {
				t.Fatalf("offset %d where %d is due", v.QueueOffset, offset)
			}
			offset++
		}
	}
	if cold := b.Stats().ColdPulls; (cold == 0) != storetest.TellsWhatIsCached(t, dir) {
		t.Errorf("%d cold pulls", cold)
	}
}

// forgetfulFS is the real one, but its files say that they have nothing in memory once forgot is set.
type forgetfulFS struct {
	sysio.OS
	forgot atomic.Bool
}

type forgetfulFile struct {
	sysio.File
	fs *forgetfulFS
}

func (x *forgetfulFS) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	f, err := x.OS.OpenFile(path, flag, perm)
	if err != nil {
		return nil, err
	}
	return forgetfulFile{f, x}, nil
}

func (f forgetfulFile) ReadCachedAt(p []byte, off int64) int {
	if f.fs.forgot.Load() {
		return 0
	}
	n, _ := f.ReadAt(p, off)
	return n
}

func TestWhatLeftMemoryInsideTheHotWindowIsReadByAColdReader(t *testing.T) {
	fsys := &forgetfulFS{}
	b := startBroker(t, fsys, t.TempDir())
	c := dial(t, b.addr, wire.EncodingBinary)
	c.makeTopic("T", 3)
	c.mustSend(sendHeader("T", 0, ""), []byte("old"))
	for range 130 {
		c.mustSend(sendHeader("T", 1, ""), make([]byte, 1<<20))
	}
	c.mustSend(sendHeader("T", 2, ""), []byte("new"))
	for _, step := range []struct {
		forgot bool
		queue  int32
		body   string
		cold   uint64
	}{{false, 0, "old", 0}, {true, 2, "new", 0}, {true, 0, "old", 1}} {
		fsys.forgot.Store(step.forgot)
		if got := c.drain("T", step.queue, 0, 1); got[0] != step.body || b.Stats().ColdPulls != step.cold {
			t.Fatalf("%+v: %q after %d cold pulls", step, got, b.Stats().ColdPulls)
		}
	}
}
