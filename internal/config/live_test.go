package config

import (
	"strings"
	"sync"
	"testing"

	"peregrine/internal/testutil"
)

func liveOf(t *testing.T, arguments ...string) *Live {
	t.Helper()
	c, report, err := Cmdline.Load(arguments, func(string) string { return "" }, nil)
	if err != nil {
		t.Fatal(err)
	}
	c.Resolve(ThisMachine())
	return NewLive(c, report.Origins)
}

func keep([]Change) {}

// Reloadable keys accept their current value. All others are rejected by name.
func TestOnlyReloadableKeysChange(t *testing.T) {
	l := liveOf(t)
	for _, k := range Keys() {
		_, err := l.Change(map[string]string{k.Name: k.Get(l.Get())}, keep)
		changes := k.Reload && k.Pending == ""
		if changes && err != nil {
			t.Errorf("%s can change at run time, but the change fails: %v", k.Name, err)
		}
		namesTheKey := err != nil && strings.HasPrefix(err.Error(), k.Name+": ")
		if !changes && !namesTheKey {
			t.Errorf("%s cannot change at run time: got the error %v, want an error that begins with the key", k.Name, err)
		}
	}
}

func TestChangeWarnsOfOverride(t *testing.T) {
	l := liveOf(t, "traceOn=true", "fileReservedTime=7")
	changes, err := l.Change(map[string]string{"traceOn": "false", "deleteWhen": "05"}, keep)
	if err != nil {
		t.Fatal(err)
	}
	testutil.Equal(t, "number of changes", len(changes), 2)
	testutil.Equal(t, "key of the first change", changes[0].Key, "deleteWhen")
	testutil.Equal(t, "note of the first change", changes[0].Note, "")
	testutil.Contains(t, "the note of the second change", changes[1].Note, "argument")
}

func TestChangesAreAtomic(t *testing.T) {
	l := liveOf(t)
	if _, err := l.Change(map[string]string{"fileReservedTime": "1", "deleteFileBatchMax": "1"}, keep); err != nil {
		t.Fatal(err)
	}
	watched := 0
	l.Watch(func(*Config) { watched++ })
	stop := make(chan struct{})
	var readers sync.WaitGroup
	readers.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
			}
			if c := l.Get(); c.FileReservedTime != int64(c.DeleteFileBatchMax) {
				t.Errorf("%d and %d", c.FileReservedTime, c.DeleteFileBatchMax)
				return
			}
		}
	})
	changes := testutil.Rounds(50, 200)
	for i := range changes {
		n := []string{"1", "2"}[i%2]
		if _, err := l.Change(map[string]string{"fileReservedTime": n, "deleteFileBatchMax": n}, keep); err != nil {
			t.Fatal(err)
		}
	}
	close(stop)
	readers.Wait()
	if watched != changes {
		t.Errorf("the watcher saw %d changes, want %d", watched, changes)
	}
}

func TestEditFilePreservesOtherLines(t *testing.T) {
	changes := []Change{{Key: "deleteWhen", To: "05"}, {Key: "traceOn", To: "false"}}
	for in, want := range map[string]string{
		"":                                    "deleteWhen=05\ntraceOn=false\n",
		"a=1":                                 "a=1\ndeleteWhen=05\ntraceOn=false\n",
		"# deleteWhen=1\ndeleteWhen 04\n!x\n": "# deleteWhen=1\ndeleteWhen=05\n!x\ntraceOn=false\n",
		"deleteWhen=1\ndeleteWhen=2\r\ntraceOn\\\n  = \\\n " +
			"true\n\nmine = 1 \n": "deleteWhen=1\ndeleteWhen=05\r\ntraceOn=false\n\nmine = 1 \n",
	} {
		if got, err := EditFile([]byte(in), changes); err != nil || string(got) != want {
			t.Errorf("%q became %q, want %q", in, got, want)
		}
	}
}

// Editing any valid file changes the given key and no other.
func FuzzEditFile(f *testing.F) {
	f.Add([]byte("deleteWhen=04\n# x\nmine=\\\n 1"))
	f.Add([]byte("deleteWhen\\\r\n:04\r\r\\\n\\"))
	f.Add([]byte("\n0\\\r"))
	f.Add([]byte("deleteWhen=03\nDELETEWHEN='04' # x\na=\\ud83d\\ude00"))
	f.Fuzz(func(t *testing.T, data []byte) {
		before, _, err := readEntries(data)
		if err != nil {
			return
		}
		edited, err := EditFile(data, []Change{{Key: "deleteWhen", To: "05"}})
		if err != nil {
			t.Fatal(err)
		}
		after, _, err := readEntries(edited)
		if err != nil {
			t.Fatal(err)
		}
		values := func(entries []entry) map[string]string {
			m := map[string]string{}
			for _, e := range entries {
				m[e.key] = e.value
			}
			return m
		}
		want, got := values(before), values(after)
		want["deleteWhen"] = "05"
		if len(want) != len(got) {
			t.Fatalf("%v became %v", want, got)
		}
		for key, value := range want {
			if got[key] != value {
				t.Errorf("%q is %q, want %q", key, got[key], value)
			}
		}
	})
}

func TestAddressIsFixedInControllerMode(t *testing.T) {
	l := liveOf(t, "enableControllerMode=true", "controllerAddr=127.0.0.1:9878", "bindAddress=127.0.0.1")
	if _, err := l.Change(map[string]string{"listenPort": "27911"}, keep); err == nil || !strings.Contains(err.Error(), "controller") {
		t.Error(err)
	}
}
