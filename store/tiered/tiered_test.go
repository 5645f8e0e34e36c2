package tiered

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/tiered/objstore"
)

// Two chains share the manifest, across its files.
func TestManifestSearchIsLogarithmic(t *testing.T) {
	const first, count = manifestFileEntries - 1000, 3000
	disk := faultfs.New()
	c := manifest{disk, "/"}
	var chains [2]chain
	var entries []byte
	for i := range int64(count) {
		e := entry{number: first + i}
		e.First, e.End = message.QueueOffset(i/2), message.QueueOffset(i/2+1)
		chains[i%2].push(&e)
		entries = e.appendTo(entries)
	}
	if err := c.write(first, entries); err != nil {
		t.Fatal(err)
	}
	depth := bits.Len(count)
	if len(chains[0].Tops) > depth {
		t.Errorf("%d entries are in memory", len(chains[0].Tops))
	}
	for _, floor := range []int64{first, manifestFileEntries + 1} {
		if err := c.deleteBelow(floor); err != nil {
			t.Fatal(err)
		}
		r := &manifestReader{manifest: c, floor: floor}
		for offset := range message.QueueOffset(count / 2) {
			reads := 0
			e, err := r.find(chains[1].head(), func(e *entry) bool { reads++; return e.End > offset })
			if want := max(first+2*int64(offset)+1, floor|1); err != nil || e.number != want || reads > 6*depth {
				t.Fatalf("offset %d: %+v after %d reads, %v; want %d", offset, e, reads, err, want)
			}
		}
		r.Close()
	}
}

func testBlock(compress bool) ([]byte, block) {
	frame := beginFrame(nil)
	for offset := range message.QueueOffset(3) {
		r := message.Record{Topic: []byte("T"), QueueOffset: offset, Body: make([]byte, 100),
			BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}
		b := make([]byte, r.Size())
		frame = append(frame, b[:r.EncodeTo(b)]...)
	}
	frame = endFrame(frame, 0, compress)
	return frame, block{End: 3, Size: int64(len(frame)), CRC: binary.BigEndian.Uint32(frame)}
}

func TestEveryWrongBitIsDetected(t *testing.T) {
	plain, plainBlock := testBlock(false)
	packed, packedBlock := testBlock(true)
	index, pages := appendIndex(nil, []indexKey{{1, 2}, {3, 4}})
	encoded := (&entry{number: 7}).appendTo(nil)
	if len(packed) >= len(plain)/2 {
		t.Errorf("%d bytes are compressed to %d", len(plain), len(packed))
	}
	for name, c := range map[string]struct {
		data   []byte
		decode func([]byte) error
	}{
		"block":      {plain, func(b []byte) error { _, err := decodeBlock(b, &plainBlock); return err }},
		"compressed": {packed, func(b []byte) error { _, err := decodeBlock(b, &packedBlock); return err }},
		"document":   {encodeDocument(newState("w")), func(b []byte) error { return decodeDocument(b, new(state)) }},
		"entry":      {encoded, func(b []byte) error { _, err := decodeEntry(b, 7); return err }},
		"index": {index, func(b []byte) error {
			return checkBlock(placed{&run{Kind: runIndex}, &block{End: message.QueueOffset(pages), Size: int64(len(b))}}, b)
		}},
	} {
		if err := c.decode(c.data); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		for bit := range 8 * len(c.data) {
			wrong := bytes.Clone(c.data)
			wrong[bit/8] ^= 1 << (bit % 8)
			if err := c.decode(wrong); !errors.Is(err, ErrCorrupt) && !errors.Is(err, errManifest) {
				t.Fatalf("%s with bit %d flipped: %v", name, bit, err)
			}
		}
	}
}

func TestSnapshotStaysInTheStore(t *testing.T) {
	for path, want := range map[string]bool{"config/topics.json": true, sizesName: true, "config/../../x": false, "/config/x": false,
		"config/../commitlog/0": false, "commitlog/0": false, "config": false} {
		if got := (&snapshot{Files: []stateFile{{Path: path}}}).valid(); got != want {
			t.Errorf("%s: valid is %v", path, got)
		}
	}
}

func TestOnlyTheChainOfEpochsCounts(t *testing.T) {
	b := testBucket()
	claim := func(after stamp) int64 {
		h, err := b.history(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		number, err := b.claim(t.Context(), h, after, epoch{Writer: "w", SegmentBytes: 1})
		if err != nil {
			t.Fatal(err)
		}
		return number
	}
	first := claim(stamp{})
	bypassed := claim(stamp{first, 9})
	last := claim(stamp{first, 5})
	h, err := b.history(t.Context())
	for s, want := range map[stamp]bool{{first, 5}: true, {first, 6}: false, {bypassed, 1}: false, {last, 100}: true} {
		if err != nil || h.counts(s) != want {
			t.Errorf("%v: want %v; %v", s, want, err)
		}
	}
	if err := b.stillOwns(t.Context(), bypassed); !errors.Is(err, errSuperseded) {
		t.Errorf("an earlier writer: %v", err)
	}
}

func testBucket() *bucket {
	return &bucket{objects: objstore.NewDir(faultfs.New(), "/tier"), cfg: new(config.Config)}
}

// The targets compute the checksum, or no input would get past it.
func FuzzBlock(f *testing.F) {
	for _, compress := range []bool{false, true} {
		frame, _ := testBlock(compress)
		f.Add(frame[4:], int64(3))
	}
	f.Fuzz(func(t *testing.T, rest []byte, end int64) {
		frame := append(binary.BigEndian.AppendUint32(nil, checksum(rest)), rest...)
		b := &block{End: message.QueueOffset(max(end, 0)), CRC: checksum(rest)}
		_ = checkBlock(placed{&run{Kind: runOther}, b}, frame)
		if l, err := decodeBlock(frame, b); err == nil {
			l.bytesOf(l.find(b.End - 1))
		}
	})
}

func FuzzDocument(f *testing.F) {
	for _, d := range []document{newState("w"), &epoch{Version: formatVersion, Writer: "w", SegmentBytes: 1},
		&round{Runs: []run{{Topic: "T", Blocks: []block{{End: 1, Size: 100}}}}},
		&snapshot{Files: []stateFile{{Path: "config/a", Size: 1, Chunks: []chunk{{}}}}, Queues: []queueRow{{Topic: "T"}}}} {
		f.Add(encodeDocument(d)[frameHeaderBytes:])
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		r := new(round)
		for _, d := range []document{new(state), new(epoch), new(snapshot)} {
			_ = decodeDocument(frameOf(text, false), d)
		}
		if decodeDocument(frameOf(text, false), r) == nil {
			for i := range r.Runs {
				extended(nil, r, &r.Runs[i], 1)
			}
		}
		if n, _, ok := parseName("data/" + string(text)); ok && !bytes.HasPrefix([]byte("data/"+string(text)), []byte(n.in(kindData))) {
			t.Errorf("%q is parsed as %v", text, n)
		}
	})
}

func FuzzIndex(f *testing.F) {
	index, _ := appendIndex(nil, []indexKey{{1, 2}, {3, 4}})
	f.Add(index)
	f.Fuzz(func(t *testing.T, data []byte) {
		b := &block{End: message.QueueOffset(len(data) / pageRefBytes), Size: int64(len(data))}
		_ = checkBlock(placed{&run{Kind: runIndex}, b}, data)
		_, _ = decodeEntry(append(data, make([]byte, entryBytes)...), 1)
	})
}

func TestTierOfANewerReleaseIsRefusedWithBothVersions(t *testing.T) {
	b := &bucket{objects: objstore.NewDir(faultfs.New(), "/"), cfg: &config.Config{}}
	first := name{stamp: stamp{Epoch: generationSize}}
	newer := &epoch{Version: formatVersion + 1, Writer: "w", SegmentBytes: 1}
	testutil.Must(t, b.put(t.Context(), first.in(kindEpoch), encodeDocument(newer)))
	_, err := b.history(t.Context())
	testutil.Contains(t, "the error", fmt.Sprint(err), "the tier has format version 2, but this release reads up to version 1")
}
