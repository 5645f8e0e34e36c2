package delay

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// If delayOffset.json or its latest version is lost, the delivered messages are found in the log.
func TestLostFileDeliversNothingTwice(t *testing.T) {
	remove := func(paths ...string) func(*faultfs.FS) error {
		return func(disk *faultfs.FS) (err error) {
			for _, path := range paths {
				err = errors.Join(err, disk.Remove(path))
			}
			return err
		}
	}
	write := func(text string, paths ...string) func(*faultfs.FS) error {
		return func(disk *faultfs.FS) (err error) {
			for _, path := range paths {
				err = errors.Join(err, sysio.AtomicWriteFile(disk, path, []byte(text), false))
			}
			return err
		}
	}
	const backup = stateFile + ".bak"
	for _, c := range []struct {
		name  string
		lose  func(disk *faultfs.FS) error
		found sysio.Source
	}{
		{"nothing is lost", remove(), sysio.SourceMain},
		{"the file is lost", remove(stateFile), sysio.SourceBackup},
		{"both are lost", remove(stateFile, backup), sysio.SourceNone},
		{"both are corrupt", write(`{"offsetTable":{1:999`, stateFile, backup), sysio.SourceNone},
		{"both are empty objects", write("{}", stateFile, backup), sysio.SourceNone},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := faultfs.New()
			b := start(t, disk, options{})
			for i := range 20 {
				b.send(1, fmt.Sprint(i))
				time.Sleep(700 * time.Millisecond) // spans several save intervals
			}
			time.Sleep(time.Minute)
			b.stop()
			testutil.Must(t, c.lose(disk))
			b = start(t, disk, options{})
			defer b.stop()
			b.send(1, "20")
			time.Sleep(time.Minute)
			var want []string
			for i := range 21 {
				want = append(want, fmt.Sprint(i))
			}
			if got, _ := b.arrived(1); !slices.Equal(got, want) {
				t.Errorf("%s: delivered %v", c.name, got)
			}
			if b.service.Found() != c.found {
				t.Errorf("%s: read from %v", c.name, b.service.Found())
			}
		})
	}
}

// The file is not saved during the crash scan. Its new position would make the next start miss
// uncounted copies.
func TestNothingIsWrittenBeforeAllIsCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		b := start(t, disk, options{})
		defer b.stop()
		synctest.Wait()
		before, err := sysio.ReadFile(disk, stateFile)
		testutil.Must(t, err)
		opts := b.service.opts
		opts.Crashed = true
		next, err := Open(opts)
		testutil.Must(t, err)
		b.send(1, "m")
		time.Sleep(3 * time.Second)
		if got, _ := b.arrived(1); len(got) != 1 {
			t.Fatalf("delivered %v", got)
		}
		testutil.Must(t, next.Persist()) // like a shutdown during startup
		if got, err := sysio.ReadFile(disk, stateFile); err != nil || string(got) != string(before) {
			t.Errorf("written too early: %s, %v", got, err)
		}
	})
}
