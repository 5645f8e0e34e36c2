package statefile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func quiet() *slog.Logger { return slog.New(slog.DiscardHandler) }

func valid(data []byte) error {
	if !json.Valid(data) {
		return errors.New("no JSON")
	}
	return nil
}

func read(t *testing.T, fsys sysio.FS, path string) string {
	t.Helper()
	data, err := sysio.ReadFile(fsys, path)
	if errors.Is(err, fs.ErrNotExist) {
		return "-"
	}
	testutil.Must(t, err)
	return string(data)
}

func TestNothingIsWrittenBeforeItWasRead(t *testing.T) {
	x := faultfs.New()
	testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte(`"precious"`), false))
	f := New(x, "f", quiet())
	if err := f.Replace([]byte(`"empty"`)); !errors.Is(err, ErrNotLoaded) {
		t.Errorf("got %v", err)
	}
	// An unreadable file counts as not loaded.
	x.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "f", Err: syscall.EIO})
	if _, err := f.Load(valid); err == nil {
		t.Error("an unreadable file counts as an empty one")
	}
	if err := f.Replace([]byte(`"empty"`)); !errors.Is(err, ErrNotLoaded) {
		t.Errorf("got %v", err)
	}
	if got := read(t, x.Kill(), "f"); got != `"precious"` {
		t.Errorf("the file holds %s", got)
	}
}

// Each kind of corruption of the main file, with and without a backup.
func TestCorruptFilesAreSurvivedAndKept(t *testing.T) {
	variants := map[string]string{"empty": "", "half": `{"a":`, "zeros": strings.Repeat("\x00", 50), "garbage": "\xff\xfe{{{"}
	for name, variant := range variants {
		for _, backup := range []string{"", `{"a":1}`} {
			x := faultfs.New()
			w, err := x.OpenFile("f", os.O_RDWR|os.O_CREATE, 0o644)
			testutil.Must(t, err)
			_, err = w.WriteAt([]byte(variant), 0)
			testutil.Must(t, err)
			testutil.Must(t, w.Close())
			if backup != "" {
				testutil.Must(t, sysio.AtomicWriteFile(x, "f.bak", []byte(backup), false))
			}
			f := New(x, "f", quiet())
			used := ""
			source, err := f.Load(func(data []byte) error {
				if err := valid(data); err != nil {
					return err
				}
				used = string(data)
				return nil
			})
			if err != nil || (source == sysio.SourceBackup) != (backup != "") || source == sysio.SourceMain || used != backup {
				t.Errorf("%s: source %v, used %q, %v", name, source, used, err)
			}
			if got := read(t, x, "f"); got != variant {
				t.Errorf("%s: loading changed the file to %q", name, got)
			}
			testutil.Must(t, f.Replace([]byte(`{"a":2}`)))
			testutil.Must(t, f.Replace([]byte(`{"a":3}`)))
			want := `{"a":3}|{"a":2}|` + variant
			if got := read(t, x, "f") + "|" + read(t, x, "f.bak") + "|" + read(t, x, "f.damaged"); got != want {
				t.Errorf("%s: %q, want %q", name, got, want)
			}
		}
	}
}

func TestSaveAfterCorruptionKeepsTheGoodBackup(t *testing.T) {
	x := faultfs.New()
	testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte(`{`), false))
	testutil.Must(t, sysio.AtomicWriteFile(x, "f.bak", []byte(`{"a":1}`), false))
	f := New(x, "f", quiet())
	_, err := f.Load(valid)
	testutil.Must(t, err)
	testutil.Must(t, f.Replace([]byte(`{"a":2}`)))
	if got := read(t, x, "f") + read(t, x, "f.bak"); got != `{"a":2}{"a":1}` {
		t.Error(got)
	}
}

func TestMissingFilesStartEmpty(t *testing.T) {
	x := faultfs.New()
	source, err := New(x, "f", quiet()).Load(valid)
	if source != sysio.SourceNone || err != nil {
		t.Errorf("source %v, %v", source, err)
	}
}

// If both copies are corrupt, the owner starts empty and both are kept.
func TestTwoCorruptCopiesAreKept(t *testing.T) {
	for _, main := range []string{"{", "", "-"} {
		x := faultfs.New()
		if main != "-" {
			testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte(main), false))
		}
		testutil.Must(t, sysio.AtomicWriteFile(x, "f.bak", []byte("{{"), false))
		var lines bytes.Buffer
		f := New(x, "f", slog.New(slog.NewTextHandler(&lines, nil)))
		source, err := f.Load(valid)
		if source != sysio.SourceNone || err != nil {
			t.Errorf("%q: source %v, %v", main, source, err)
		}
		if !strings.Contains(lines.String(), "file=f.bak ") || strings.Contains(lines.String(), "file=f ") != (main != "-") {
			t.Errorf("%q: logged %s", main, lines.String())
		}
		for i := uint64(1); i <= 2; i++ {
			testutil.Must(t, f.Replace([]byte(fmt.Sprint(i))))
		}
		if got := read(t, x, "f") + "|" + read(t, x, "f.bak") + "|" + read(t, x, "f.damaged") + "|" +
			read(t, x, "f.bak.damaged"); got != "2|1|"+main+"|{{" {
			t.Errorf("%q: %s", main, got)
		}
	}
}

func TestCopyThatCannotBeReadStopsTheStart(t *testing.T) {
	for _, path := range []string{"f", "f.bak"} {
		x := faultfs.New()
		testutil.Must(t, sysio.AtomicWriteFile(x, path, []byte("1"), false))
		x.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: path, Err: syscall.EIO})
		if _, err := New(x, "f", quiet()).Load(valid); !errors.Is(err, syscall.EIO) || !strings.Contains(err.Error(), path) {
			t.Errorf("%s: %v", path, err)
		}
	}
}

func TestSavesOfOneFileShareWrites(t *testing.T) {
	x := faultfs.New()
	f := New(x, "f", quiet())
	_, err := f.Load(valid)
	testutil.Must(t, err)
	encoded := 0
	encode := func() []byte { encoded++; return []byte(fmt.Sprint(encoded)) }
	for range 100 {
		f.Touch()
	}
	var wg sync.WaitGroup
	for range 100 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			if err := f.Save(encode); err != nil {
				t.Error(err)
			}
		}()
	}
	wg.Wait()
	if encoded != 1 {
		t.Errorf("%d writes", encoded)
	}
}

func TestFailedSaveIsTriedAgain(t *testing.T) {
	x := faultfs.New()
	f := New(x, "f", quiet())
	_, err := f.Load(valid)
	testutil.Must(t, err)
	testutil.Must(t, f.Replace([]byte("1")))
	lift := x.Inject(faultfs.Fault{Op: faultfs.OpWrite, Err: syscall.ENOSPC})
	if err := f.Replace([]byte("2")); !sysio.IsNoSpace(err) {
		t.Errorf("got %v", err)
	}
	if got := read(t, x, "f"); got != "1" {
		t.Errorf("the file holds %q", got)
	}
	lift()
	testutil.Must(t, f.Save(func() []byte { return []byte("2") }))
	if got := read(t, x, "f"); got != "2" {
		t.Errorf("the file holds %q", got)
	}
}

// After a power cut at any point, the file holds the last saved state or the one being saved.
func TestSavedSurvivesPowerCut(t *testing.T) {
	for seed := range uint64(40) {
		x := faultfs.New()
		r := rand.New(rand.NewPCG(seed, 1))
		if seed%2 == 0 {
			testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte(`{`), false))
			testutil.Must(t, sysio.AtomicWriteFile(x, "f.bak", []byte(`0`), false))
			testutil.Must(t, x.SyncDir("."))
		}
		f := New(x, "f", quiet())
		_, err := f.Load(valid)
		testutil.Must(t, err)
		var cuts []*faultfs.FS
		x.Observe(func(faultfs.Event) { cuts = append(cuts, x.PowerCut(r), x.Kill()) })
		for i := 1; i <= 3; i++ {
			cuts = cuts[:0]
			testutil.Must(t, f.Replace([]byte(fmt.Sprint(i))))
			for n, y := range cuts {
				got := "0"
				source, err := New(y, "f", quiet()).Load(func(data []byte) error { got = string(data); return valid(data) })
				what := fmt.Sprintf("seed %d, save %d, power cut %d", seed, i, n)
				switch {
				case err != nil:
					t.Fatalf("%s: %v", what, err)
				case got != fmt.Sprint(i) && got != fmt.Sprint(i-1):
					t.Fatalf("%s: the file has %q, want %d or %d", what, got, i, i-1)
				case source == sysio.SourceNone && i > 1:
					t.Fatalf("%s: the file is missing, although an earlier save was complete", what)
				}
			}
		}
		x.Observe(nil)
	}
}

func TestPrettyFormatMatchesApache(t *testing.T) {
	for _, file := range []string{"topics/testdata/topics-5.5.0.json", "groups/testdata/subscriptionGroup-5.5.0.json"} {
		want, err := os.ReadFile(filepath.Join("..", "..", "tables", filepath.FromSlash(file)))
		testutil.Must(t, err)
		var compact bytes.Buffer
		testutil.Must(t, json.Compact(&compact, want))
		if got := AppendPretty(nil, compact.Bytes()); !bytes.Equal(got, want) {
			t.Errorf("%s differs after compacting and laying out", file)
		}
	}
	if got := string(AppendPretty(nil, []byte(`{"a":[],"b":{},"c":["x{\"},y",1],"d":[ ]}`))); got !=
		"{\n\t\"a\":[],\n\t\"b\":{},\n\t\"c\":[\n\t\t\"x{\\\"},y\",\n\t\t1\n\t],\n\t\"d\":[]\n}" {
		t.Errorf("%q", got)
	}
}

// Apache RocketMQ would take an unescaped "$ref" for a reference, and an unusual string must not
// keep a table from being saved.
func TestPrettyFormatLeavesStringsAsTheyAre(t *testing.T) {
	const member = `"\u0024ref":"<\ud800` + "\xff" + `>"`
	testutil.Equal(t, "the text", string(AppendPrettyAt(nil, []byte("{"+member+","+member+"}"), 1)),
		"{\n\t\t"+member+",\n\t\t"+member+"\n\t}")
}

func TestUnknownMembersSurviveAKnownValueOfAnotherType(t *testing.T) {
	type known struct {
		Number int             `json:"number,omitempty"`
		Table  map[int]int     `json:"table,omitempty"`
		Flag   *bool           `json:"flag"`
		Raw    json.RawMessage `json:"raw"`
	}
	extra := Unknown(json.RawMessage(`{"a":null,"number":"1","table":[],"flag":"true","raw":{},"z":{"\u0040type":1,"b":1,"b":2}}`), known{})
	testutil.Equal(t, "the members", string(Merge(known{}, extra)), `{"a":null,"z":{"\u0040type":1,"b":1,"b":2}}`)
}

func TestUnknownMembersSurvive(t *testing.T) {
	type known struct {
		A int    `json:"a"`
		B string `json:"b,omitempty"`
	}
	extra := Unknown(json.RawMessage(`{"a":1,"b":"x","z":{"q":[1,2]},"c":null}`), known{})
	if got := string(Merge(known{A: 5}, extra)); got != `{"a":5,"c":null,"z":{"q":[1,2]}}` {
		t.Error(got)
	}
	if got := string(Merge(known{A: 5}, nil)); got != `{"a":5}` {
		t.Error(got)
	}
	if Unknown(json.RawMessage(`{"a":1}`), known{}) != nil || Unknown(json.RawMessage(`[`), known{}) != nil {
		t.Error("unexpected unknown members")
	}
}
