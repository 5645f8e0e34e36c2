package snapshot

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/dataformat"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

const root = "/data"

// tree maps relative paths to contents.
type tree map[string]string

var (
	masterState = tree{
		"config/topics.json": "new topics", "config/acl.json": "new users", "config/stateLog.json": "new history",
		"peregrine.timers/state.json": "new timers", "peregrine.timers/2.run": strings.Repeat("r", dataBytesMax+1),
		"compaction/compactionCq/T/0/0": "units\x00\x00\x00", "compaction/compactionLog/T/0/0": "\x00records",
	}
	masterOnly = tree{
		"brokerIdentity": "1", "config/broker.conf": "secret", "config/topics.json.bak": "older", "namesrv/kvConfig.json": "kv",
		"peregrine.timers/3.run.tmp": "half", "compaction/compactionLog/T/0/peregrine.incomplete": "",
	}
	slaveState = tree{
		"config/topics.json": "old topics", "config/popState.bin": "old pops", "config/delayOffset.json.bak": "old delays",
		"config/stateLog.json": "old history", "peregrine.timers/1.run": "old run", "compaction/compactionCq/Old/0/0": "old units",
	}
	slaveOnly = tree{"brokerIdentity": "2", "config/broker.conf": "own"}
)

func merged(trees ...tree) tree {
	all := tree{}
	for _, t := range trees {
		maps.Copy(all, t)
	}
	return all
}

func diskWith(t testing.TB, trees ...tree) *faultfs.FS {
	disk := faultfs.New()
	for name, content := range merged(trees...) {
		path := filepath.Join(root, name)
		testutil.Must(t, base.MakeDir(disk, filepath.Dir(path)))
		testutil.Must(t, sysio.AtomicWriteFile(disk, path, []byte(content), false))
	}
	return disk
}

// contents returns all files but the tombstones.
func contents(t testing.TB, disk sysio.FS, dir string) tree {
	entries, err := disk.ReadDir(filepath.Join(root, dir))
	testutil.Must(t, err)
	all := tree{}
	for _, e := range entries {
		name := filepath.Join(dir, e.Name)
		if e.Dir {
			maps.Copy(all, contents(t, disk, name))
		} else if !strings.HasPrefix(name, datadir.TombstonesName) && !strings.HasSuffix(name, sysio.TempSuffix) {
			data, err := sysio.ReadFile(disk, filepath.Join(root, name))
			testutil.Must(t, err)
			all[name] = string(data)
		}
	}
	return all
}

func masterSource(t testing.TB) Source {
	copies := Dirs{Paths: []string{root + "/compaction/compactionCq/T/0", root + "/compaction/compactionLog/T/0"}, Lock: new(loop.Mutex)}
	return Source{FS: diskWith(t, masterState, masterOnly), Root: root, Copies: slices.Values([]Dirs{copies})}
}

var queues = []Queue{{Topic: "T", ID: 3, Next: 5}, {Topic: "%LMQ%a", Next: 7, Light: true}}

func masterStream(t testing.TB) []byte {
	var stream bytes.Buffer
	w := NewWriter(&stream, Header{History: "h", From: 100})
	testutil.Must(t, masterSource(t).EachFile(t.Context(), ForReplica, w.File))
	for _, q := range queues {
		_ = w.Queue(q)
	}
	_ = w.Tombstone("Gone", 50)
	_ = w.Tombstone("Both", 60)
	testutil.Must(t, w.End(150, 200))
	return stream.Bytes()
}

func finish(disk sysio.FS, slave bool) (string, error) {
	return Finish(storetest.QuietEnv(disk, storetest.Settings(root, func(s *base.Settings) { s.StartsAsSlave = slave })))
}

// crashImages returns what a kill or a power cut would leave after each operation of do.
func crashImages(disk *faultfs.FS, r *rand.Rand, do func()) (images []*faultfs.FS) {
	disk.Observe(func(e faultfs.Event) {
		if e.Done && e.Err == nil {
			images = append(images, disk.Kill(), disk.PowerCut(r))
		}
	})
	do()
	disk.Observe(nil)
	return images
}

// After any crash, a replica has its old state and the mark, or else the whole snapshot.
func TestInstallationIsAtomic(t *testing.T) {
	t.Parallel()
	for _, links := range []bool{true, false} {
		disk, r := diskWith(t, slaveState, slaveOnly), rand.New(rand.NewPCG(1, 2))
		if !links {
			disk.Inject(faultfs.Fault{Op: faultfs.OpLink, Err: errors.ErrUnsupported})
		}
		testutil.Must(t, datadir.WriteTombstones(disk, root, map[string]datadir.Tombstone{"Both": {At: 300, Time: 9}}))
		d := Dir{FS: disk, Root: root}
		testutil.Must(t, d.MarkIncomplete())
		before, after := contents(t, disk, "."), merged(masterState, slaveOnly)
		stream := masterStream(t)

		uncommitted := crashImages(disk, r, func() {
			staged, err := d.Stage(bytes.NewReader(stream), ForReplica, nil)
			testutil.Must(t, err)
			var got []Queue
			testutil.Must(t, staged.EachQueue(func(q Queue) error { got = append(got, q); return nil }))
			header := Header{History: "h", Version: dataformat.First, From: 100}
			if !slices.Equal(got, queues) || staged.Header != header || staged.Confirmed != 150 || staged.End != 200 {
				t.Errorf("staged %+v and %+v", staged.Manifest, got)
			}
			testutil.Must(t, staged.Commit())
		})
		committed := crashImages(disk, r, func() {
			if history, err := finish(disk, false); history != "h" || err != nil {
				t.Fatalf("installed %q: %v", history, err)
			}
		})
		for i, image := range slices.Concat(uncommitted, committed) {
			_, err := finish(image, true)
			testutil.Must(t, err)
			got := contents(t, image.PowerCut(r), ".")
			if i < len(uncommitted) && maps.Equal(got, before) {
				continue
			}
			tombstones, _ := sysio.ReadFile(image, filepath.Join(root, datadir.TombstonesName))
			if !maps.Equal(got, after) || !bytes.HasSuffix(tombstones, []byte("\n300,9 Both\n50,0 Gone\n")) {
				t.Fatalf("links %v, crash %d: files %q, tombstones %q", links, i, slices.Sorted(maps.Keys(got)), tombstones)
			}
		}
	}
}

func TestDiscardIsRepeatable(t *testing.T) {
	t.Parallel()
	kept := merged(slaveOnly, tree{"config/acl.json": "users", "commitlog/notes": "the operator's", IncompleteName: ""})
	disk, r := diskWith(t, kept, tree{
		"commitlog/00000000000000000000": "log", "consumequeue/T/0/00000000000000000000": "units", "index/1": "keys", "checkpoint": "1",
		"peregrine.state": "1", "peregrine.timers/1.run": "run", "config/stateLog.json": "old", "consumequeue_kv/light/1": "db",
	}), rand.New(rand.NewPCG(1, 2))
	testutil.Must(t, Dir{FS: disk, Root: root}.RequestDiscard())
	for i, image := range crashImages(disk, r, func() { _, _ = finish(disk, true) }) {
		if _, err := finish(image, false); !errors.Is(err, base.ErrRefused) {
			t.Fatalf("crash %d: it opens as a master: %v", i, err)
		}
		testutil.Must(t, image.SyncDir(root)) // as an open does when it writes the abort file
		if got := contents(t, image.PowerCut(r), "."); !maps.Equal(got, kept) {
			t.Fatalf("crash %d: files %q", i, got)
		}
	}
}

func TestDamagedSnapshotIsDiscarded(t *testing.T) {
	t.Parallel()
	stream := masterStream(t)
	disk := diskWith(t, slaveState, tree{IncompleteName: ""})
	d, before := Dir{FS: disk, Root: root}, contents(t, disk, ".")
	for at := 0; at < len(stream); at++ {
		if at == 300 {
			at = len(stream) - 400 // the bytes between are all alike
		}
		flipped := bytes.Clone(stream)
		flipped[at] ^= 1
		for _, damaged := range [][]byte{flipped, stream[:at]} {
			if _, err := d.Stage(bytes.NewReader(damaged), ForReplica, nil); !errors.Is(err, ErrCorrupt) {
				t.Fatalf("damage at %d: %v", at, err)
			}
		}
	}
	if files, _ := disk.Open(); files > 0 || !maps.Equal(contents(t, disk, "."), before) {
		t.Errorf("%d files are open, or some have changed", files)
	}

	for _, lost := range []string{"0", manifestName} {
		staged, err := d.Stage(bytes.NewReader(stream), ForReplica, nil)
		testutil.Must(t, err)
		testutil.Must(t, staged.Commit())
		testutil.Must(t, base.SetLength(disk, d.path(stageName, lost), 3))
		if history, err := finish(disk, true); history != "" || err != nil || !maps.Equal(contents(t, disk, "."), before) {
			t.Errorf("with a short %s: installed %q: %v", lost, history, err)
		}
	}
}

type frame struct {
	kind  byte
	text  string
	id    int32
	value int64
}

func streamOf(frames ...frame) io.Reader {
	var stream bytes.Buffer
	w := NewWriter(&stream, Header{})
	for _, f := range frames {
		_ = w.frame(f.kind, []byte(f.text), f.id, f.value)
	}
	_ = w.End(0, 0)
	return &stream
}

func TestHostileSnapshotIsRefused(t *testing.T) {
	t.Parallel()
	file := frame{kindFile, "config/topics.json", 0, 4}
	hostile := [][]frame{
		{{kindHeader, "", dataformat.First, 0}}, {{'?', "", 0, 0}}, {file, file},
		{{kindFile, file.text, 0, -1}}, {{kindFile, file.text, 0, fileBytesMax + 1}},
		{{kindData, "x", 0, 0}}, {file, {kindData, "xx", 0, 3}}, {file, {kindData, "x", 0, 1<<63 - 1}}, {file, {kindData, "", 0, 0}},
		{file, {kindData, "x", 0, 1}, {kindData, "x", 0, 1}},
		{{kindFile, file.text, 0, 1 << 30}, {kindData, strings.Repeat("x", dataBytesMax+1), 0, 0}},
		{{kindQueue, "../T", 0, 1}}, {{kindQueue, "T", -1, 1}}, {{kindQueue, "T", 0, 0}}, {{kindQueue, "T", 0, offsetMax + 1}},
		{{kindLight, "T", 0, 1}}, {{kindTombstone, "a\nb", 0, 1}}, {{kindTombstone, "T", 0, 1}, {kindTombstone, "T", 0, 2}},
	}
	for _, path := range []string{
		"", "/etc/passwd", "../config/topics.json", "config/../brokerIdentity", "brokerIdentity", "config/broker.conf", "config",
		"commitlog/00000000000000000000", "peregrine.timers/..", "peregrine.timers/a/b", "peregrine.timers/a\x00", "peregrine.timers//a",
		"peregrine.timers/a.tmp", "peregrine.timers/" + strings.Repeat("a", 256), "compaction/compactionLog/T/0", "namesrv/kvConfig.json",
	} {
		hostile = append(hostile, []frame{{kindFile, path, 0, 1}})
	}
	var files, tombstones []frame
	for i := range datadir.TombstonesMax + 1 {
		name := strconv.Itoa(i)
		files = append(files, frame{kindFile, "peregrine.timers/" + strings.Repeat("a", 200) + name, 0, 0})
		tombstones = append(tombstones, frame{kindTombstone, name, 0, 0})
	}
	for _, frames := range append(hostile, files, tombstones) {
		if _, err := Verify(streamOf(frames...), ForReplica); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%.60q: %v", frames[len(frames)-1].text, err)
		}
	}
	if _, err := Verify(streamOf(file, frame{kindData, "xx", 0, 2}, files[0], tombstones[0]), ForReplica); err != nil {
		t.Error(err)
	}
}

func TestTierGetsNoPasswords(t *testing.T) {
	t.Parallel()
	var got []string
	testutil.Must(t, masterSource(t).EachFile(t.Context(), ForTier, func(f *File) error { got = append(got, f.Path); return nil }))
	if slices.Contains(got, usersPath) || !slices.Contains(got, "namesrv/kvConfig.json") || slices.Contains(got, "brokerIdentity") {
		t.Errorf("the tier gets %q", got)
	}
}

// The fuzzer's frames get valid checksums, or it would never get past the first.
func FuzzStage(f *testing.F) {
	f.Add([]byte("raw"), byte(kindFile), "config/topics.json", int64(4), byte(kindData), "data", int32(0), int64(0))
	f.Add([]byte(nil), byte(kindQueue), "T", int64(4), byte(kindTombstone), "T", int32(1), int64(9))
	f.Fuzz(func(t *testing.T, raw []byte, kind byte, text string, value int64, kind2 byte, text2 string, id2 int32, value2 int64) {
		_, _ = Verify(bytes.NewReader(raw), ForReplica)
		frames := []frame{{kind, text, 0, value}, {kind2, text2, id2, value2}}
		m, err := Verify(streamOf(frames...), ForReplica)
		if err != nil || slices.ContainsFunc(m.Files, func(e Entry) bool { return e.Size > 1<<20 }) {
			return // the files are on the heap
		}
		disk := diskWith(t, slaveOnly)
		staged, err := Dir{FS: disk, Root: root}.Stage(streamOf(frames...), ForReplica, nil)
		testutil.Must(t, err)
		testutil.Must(t, staged.Commit())
		_, err = finish(disk, false)
		testutil.Must(t, err)
		got := contents(t, disk, ".")
		if len(got) != len(slaveOnly)+len(m.Files) || !maps.Equal(merged(got, slaveOnly), got) {
			t.Errorf("installed %q", got)
		}
		testutil.Must(t, datadir.RaiseTombstones(disk, root, map[string]message.PhyOffset{}))
	})
}
