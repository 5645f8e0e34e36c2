package broker_test

import (
	"encoding/json"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/cli/dump"
	"peregrine/internal/exit"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/inspect"
	"peregrine/wire"
)

// faultsOf runs dump --verify on the store in /data, and returns the kinds of its findings.
func faultsOf(t *testing.T, disk *faultfs.FS, settings []string) (kinds []string) {
	t.Helper()
	var stdout, stderr strings.Builder
	args := slices.Concat([]string{"--verify", "--json", "storePathRootDir=/data"}, settings)
	code := exit.Run(dump.CommandOn(disk), args, &stdout, &stderr)
	for line := range strings.Lines(stdout.String()) {
		var f struct{ Level, Kind string }
		if err := json.Unmarshal([]byte(line), &f); err != nil {
			t.Fatal(err)
		}
		if f.Level == "finding" {
			kinds = append(kinds, f.Kind)
		}
	}
	if (code == exit.OK) != (len(kinds) == 0) {
		t.Fatalf("dump exits with %d:\n%s%s", code, &stdout, &stderr)
	}
	return kinds
}

// What a crash cannot explain remains a fault.
func TestVerifyFindsFaultsAfterACrash(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := []string{"mappedFileSizeCommitLog=65536", "maxMessageSize=32768", "flushIntervalConsumeQueue=3600000"}
	var at []int64
	var b *Broker
	for _, bodies := range []string{"a b c", "d e f"} {
		if b != nil {
			b.Shutdown() // this moves the checkpoint to c
		}
		b = Start(t, OnDisk(disk), With(settings...), With(SyncFlush))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		for body := range strings.FieldsSeq(bodies) {
			at = append(at, OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte(body))))
		}
	}
	b.Settle()

	const log, queue = "/data/commitlog/00000000000000000000", "/data/consumequeue/T/0/00000000000000000000"
	const body = 88 // its place in a record
	for _, row := range []struct {
		powerCut bool
		path     string
		at       int64
		want     string
	}{
		{false, log, at[1] + body, inspect.KindRecord},
		{true, log, at[1] + body, inspect.KindRecord},
		{false, log, at[4] + body, inspect.KindRecord},
		{true, log, at[4] + body, ""},
		{false, queue, 20 + 7, inspect.KindUnit},
		{true, queue, 20 + 7, inspect.KindUnit},
	} {
		crashed := disk.Kill()
		f, err := crashed.OpenFile(row.path, os.O_RDWR, 0)
		if err == nil {
			_, err = f.WriteAt([]byte{0xFF}, row.at)
			err = errors.Join(err, f.Sync(), f.Close())
		}
		if row.powerCut {
			crashed = crashed.PowerCut(nil)
		}
		kinds := slices.DeleteFunc(faultsOf(t, crashed, settings), func(kind string) bool { return kind == inspect.KindApache })
		if got := strings.Join(kinds, " "); err != nil || got != row.want {
			t.Errorf("%+v: found %q, %v", row, got, err)
		}
	}
}
