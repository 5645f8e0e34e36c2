package rocksdb

import (
	"encoding/binary"
	"fmt"
	"os"
	"strings"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/storetest"
)

var families = []string{DefaultFamily, "snappy", "lz4", "lz4hc", "zstd"}

// model returns a database that RocksDB has written; see testdata/Generate.java.
func model(t testing.TB) *faultfs.FS { return storetest.InMemory(t, "testdata/model.tar.gz", "/") }

func content(t testing.TB, fsys sysio.FS, path string) []byte {
	b, err := sysio.ReadFile(fsys, path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func write(t testing.TB, fsys sysio.FS, path string, b []byte) {
	f, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err == nil {
		defer f.Close()
		_, err = f.WriteAt(b, 0)
	}
	if err != nil {
		t.Fatal(err)
	}
}

func readText(fsys sysio.FS, family, prefix string) (string, error) {
	db, err := Open(fsys, "/db")
	if err != nil {
		return "", err
	}
	entries, err := db.Read(family, prefix)
	var text strings.Builder
	for _, e := range entries {
		text.WriteString(e.Key + " " + string(e.Value) + "\n")
	}
	return text.String(), err
}

func TestReadAgreesWithRocksDB(t *testing.T) {
	fsys := model(t)
	db, err := Open(fsys, "/db")
	if err != nil {
		t.Fatal(err)
	}
	for _, family := range families {
		want, part := string(content(t, fsys, family+".txt")), ""
		if got, err := readText(fsys, family, ""); err != nil || got != want || len(db.Levels(family)) != 3 {
			t.Errorf("%s on levels %v: %d bytes, want %d: %v", family, db.Levels(family), len(got), len(want), err)
		}
		for line := range strings.Lines(want) {
			if strings.HasPrefix(line, "key4") {
				part += line
			}
		}
		if got, err := readText(fsys, family, "key4"); err != nil || got != part {
			t.Errorf("%s with a prefix: %v", family, err)
		}
	}
	if got, err := readText(fsys, "dropped", ""); got != "" || err != nil {
		t.Errorf("a dropped family has %d bytes: %v", len(got), err)
	}
	if files, _ := fsys.Open(); files != 0 {
		t.Errorf("%d files are left open", files)
	}
}

func TestOtherFamiliesAreNotOpened(t *testing.T) {
	fsys, opened := model(t), 0
	db, _ := Open(fsys, "/db")
	fsys.Observe(func(e faultfs.Event) {
		if e.Op == faultfs.OpOpen && e.Done && strings.HasSuffix(e.Path, ".sst") {
			opened++
		}
	})
	if _, err := db.Read("zstd", ""); err != nil || opened != len(db.families[4].tables) {
		t.Errorf("opened %d tables: %v", opened, err)
	}
}

// A changed byte is an error or has no effect. The exceptions are in the last block of a log, where
// it can look like a torn write.
func TestCorruptionIsDetected(t *testing.T) {
	fsys := model(t)
	want, detected := string(content(t, fsys, "lz4.txt")), map[string]int{}
	db, _ := Open(fsys, "/db")
	_, f := db.find("lz4")
	entries, _ := fsys.ReadDir("/db")
	for _, e := range entries {
		var number uint64
		_, _ = fmt.Sscanf(e.Name, "%d.sst", &number)
		path, kind := "/db/"+e.Name, e.Name[max(len(e.Name)-3, 0):]
		if _, ours := f.tables[number]; kind == "sst" && !ours {
			continue
		}
		b := content(t, fsys, path)
		end := len(b)
		if kind == "log" {
			end -= end % logBlockBytes
		}
		for at := 0; at < end; at += 1 + end/testutil.Scale(15, 300) {
			b[at] ^= 0x10
			write(t, fsys, path, b)
			if got, err := readText(fsys, "lz4", ""); err != nil {
				detected[kind]++
			} else if got != want && !strings.HasPrefix(e.Name, "MANIFEST") {
				t.Errorf("%s at %d: the result differs without an error", e.Name, at)
			}
			b[at] ^= 0x10
		}
		write(t, fsys, path, b)
	}
	if len(detected) < 4 {
		t.Errorf("detected %v, want tables, logs, the manifest and CURRENT", detected)
	}
}

func fragment(kind byte, data []byte) []byte {
	body := append([]byte{kind}, data...)
	return append(binary.LittleEndian.AppendUint16(binary.LittleEndian.AppendUint32(nil, checksum(body)), uint16(len(data))), body...)
}

func TestEndOfALog(t *testing.T) {
	a, b := string(fragment(fragmentWhole, []byte("a"))), string(fragment(fragmentWhole, []byte("bb")))
	torn, zeros := b[:8]+"\x00", strings.Repeat("\x00", 40000)
	for _, c := range []struct {
		name, log string
		mayBeTorn bool
		want      string
	}{
		{"short header", a + b[:3], false, "a"},
		{"short data", a + b[:8], false, "a"},
		{"missing fragment", a + string(fragment(fragmentFirst, []byte("b"))), false, "a"},
		{"zeros", a + zeros, false, "a"},
		{"torn", a + torn + zeros, true, "a"},
		{"torn manifest", a + torn, false, "error"},
		{"corrupt", a + torn + b, true, "error"},
		{"hole", a + zeros + b, true, "error"},
		{"stray fragment", string(fragment(fragmentLast, nil)), true, "error"},
		{"recycled", string(fragment(5, nil)), true, "error"},
	} {
		fsys, got := faultfs.New(), ""
		write(t, fsys, "log", []byte(c.log))
		if readLog(fsys, "log", c.mayBeTorn, func(b []byte) error { got += string(b); return nil }) != nil {
			got = "error"
		}
		if got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}

func TestUnknownFeaturesAreRefused(t *testing.T) {
	for name, record := range map[string]string{"blob file": "\x90\x03\x00", "comparator": "\x01\x01x",
		"second path": "\x67\x00\x01\x01\x00\x00\x00\x00\x41\x01\x01\x01"} {
		if _, err := decodeEdit([]byte(record)); err == nil || !strings.Contains(err.Error(), "not supported") {
			t.Errorf("%s: %v", name, err)
		}
	}
	merge := "\x00\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x02\x01k\x01v"
	if err := readBatch([]byte(merge), 0, nil); err == nil || (&merger{}).add(nil, change{kind: 2}) == nil {
		t.Error("a merge operand is accepted")
	}
}

// FuzzRead gives its input to every decoder, with valid checksums.
func FuzzRead(f *testing.F) {
	seeds := model(f)
	entries, _ := seeds.ReadDir("/db")
	for _, e := range entries {
		b := content(f, seeds, "/db/"+e.Name)
		f.Add(b[:min(len(b), 4000)])
		if strings.HasSuffix(e.Name, ".sst") {
			file, _ := seeds.OpenFile("/db/"+e.Name, os.O_RDONLY, 0)
			d, first := decoder{b: b[len(b)-footerBytes+1:]}, true
			add := func(p place) error {
				if first {
					f.Add(b[p.at : p.at+p.bytes+1])
				}
				first = false
				return nil
			}
			meta, index := d.place(), d.place()
			f.Add(b[meta.at : meta.at+meta.bytes+1])
			f.Add(b[index.at : index.at+index.bytes+1])
			_ = (&tableReader{file: file, end: uint64(len(b))}).eachDataBlock(index, add)
		} else if len(b) > 100 {
			_ = readLog(seeds, "/db/"+e.Name, true, func(record []byte) error {
				if len(record) < 300 {
					f.Add(append([]byte(nil), record...))
				}
				return nil
			})
		}
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		fsys, m := faultfs.New(), &merger{newest: map[string]change{}}
		_, _ = decodeEdit(b)
		_ = readBatch(b, 0, m.add)
		for _, log := range [][]byte{b, fragment(fragmentWhole, b)} {
			write(t, fsys, "file", log)
			_ = (&DB{fsys: fsys}).readManifest("file")
			_ = readTable(fsys, "file", uint64(len(log)), m.add)
		}
		write(t, fsys, "file", binary.LittleEndian.AppendUint32(b[:len(b):len(b)], checksum(b)))
		file, _ := fsys.OpenFile("file", os.O_RDONLY, 0)
		r, whole := &tableReader{file: file, end: uint64(len(b) + 4)}, place{bytes: uint64(len(b) - 1)}
		_, _, _ = r.readMeta(whole)
		_ = r.eachDataBlock(whole, func(p place) error { _, err := r.block(p); return err })
		_ = r.eachEntry(whole, func(key, value []byte) error { return m.add(key, change{kind: typeDeleteRange, value: value}) })
		m.entries()
	})
}
