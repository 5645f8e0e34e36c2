package statelog_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"testing"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// node is a broker with one table, which maps keys to values.
type node struct {
	*statelog.Log
	t       *testing.T
	disk    *faultfs.FS
	file    *statefile.File
	content struct {
		Values map[string]string `json:"values"`
	}
}

const tablePath = "/table.json"

func recovered(t *testing.T, disk *faultfs.FS, j *statelogtest.Journal, id statelog.TableID) *node {
	t.Helper()
	n, err := tryRecovered(t, disk, j, id)
	testutil.Must(t, err)
	return n
}

func tryRecovered(t *testing.T, disk *faultfs.FS, j *statelogtest.Journal, id statelog.TableID) (*node, error) {
	t.Helper()
	quiet := slog.New(slog.DiscardHandler)
	log, err := statelog.Open(statelog.Options{FS: disk, Dir: "/", Logger: quiet})
	testutil.Must(t, err)
	n := &node{Log: log, t: t, disk: disk, file: statefile.New(disk, tablePath, quiet)}
	n.file.Touch()
	n.content.Values = map[string]string{}
	_, err = n.file.Load(func(data []byte) error { return json.Unmarshal(data, &n.content) })
	testutil.Must(t, err)
	noBatch := func(func([]statelog.Entry) error) error { return nil }
	log.Register(id, statelog.Table{Apply: n.apply, Collect: noBatch, File: n.file, Save: n.save})
	log.Attach(j)
	return n, log.Recover()
}

func slave(t *testing.T, disk *faultfs.FS, j *statelogtest.Journal) *node {
	t.Helper()
	return recovered(t, disk, j, statelog.Topics)
}

func master(t *testing.T, disk *faultfs.FS, j *statelogtest.Journal) *node {
	t.Helper()
	n := slave(t, disk, j)
	testutil.Must(t, n.Lead())
	return n
}

func (n *node) apply(entries []statelog.Entry, _ message.PhyOffset) error {
	for _, e := range entries {
		n.content.Values[e.Key] = string(e.Value)
	}
	n.file.Touch()
	return nil
}

func (n *node) save() error {
	return n.file.Save(func() []byte { return wire.EncodeBody(n.content) })
}

func set(key, value string) statelog.Plan {
	return func() ([]statelog.Entry, *wire.Error) {
		return []statelog.Entry{{Table: statelog.Topics, Key: key, Value: []byte(value)}}, nil
	}
}

func (n *node) ok(rejection *wire.Error) {
	n.t.Helper()
	if rejection != nil {
		n.t.Fatal(rejection)
	}
}

func (n *node) expect(want string) {
	n.t.Helper()
	if got := strings.TrimPrefix(fmt.Sprint(n.content.Values), "map"); got != want {
		n.t.Errorf("the table is %s, want %s", got, want)
	}
}

func TestAStartReplaysWhatTheFileLacks(t *testing.T) {
	j := new(statelogtest.Journal)
	n := master(t, faultfs.New(), j)
	n.ok(n.Change(set("a", "1")))
	testutil.Must(t, n.Checkpoint())
	if first := j.FirstNeeded(); first != math.MaxInt64 {
		t.Errorf("retention must keep the log from %d, although the file is saved", first)
	}
	n.ok(n.Append(set("b", "2")))
	n.ok(n.Append(set("a", "3")))
	if first := j.FirstNeeded(); first != j.All()[1].Start {
		t.Errorf("retention must keep the log from %d", first)
	}
	again := slave(t, n.disk.Kill(), j)
	again.expect("[a:3 b:2]")
	if again.History() == "" || again.History() != n.History() {
		t.Errorf("the history was %q, and is %q", n.History(), again.History())
	}
}

// Writing the table's file would make each change cost as much as the table is large.
func TestAChangeIsKeptByItsRecordAlone(t *testing.T) {
	j := new(statelogtest.Journal)
	n := master(t, faultfs.New(), j)
	testutil.Must(t, n.Checkpoint())
	n.disk.Observe(func(e faultfs.Event) { t.Errorf("a change has touched a file: %+v", e) })
	n.ok(n.Change(set("a", "1")))
	n.disk.Observe(nil)
	if first := j.FirstNeeded(); first != j.All()[0].Start {
		t.Errorf("retention keeps the log from %d, and not from the record of the change", first)
	}
	slave(t, n.disk.Kill().PowerCut(nil), j).expect("[a:1]")
}

func TestFilesThatAreNotFromTheLog(t *testing.T) {
	for name, c := range map[string]struct {
		edit func(data []byte) []byte
		want string
	}{
		"Apache RocketMQ has saved it": {func([]byte) []byte { return []byte(`{"values":{"b":"9"}}`) }, "[b:9]"},
		"it was edited":                {func(b []byte) []byte { return bytes.Replace(b, []byte(`"1"`), []byte(`"9"`), 1) }, "[a:9 b:2]"},
		"it is corrupt":                {func([]byte) []byte { return []byte("{") }, "[a:1 b:2]"},
	} {
		t.Run(name, func(t *testing.T) {
			j := new(statelogtest.Journal)
			n := master(t, faultfs.New(), j)
			n.ok(n.Change(set("a", "1")))
			testutil.Must(t, n.Checkpoint())
			n.ok(n.Append(set("b", "2")))
			data, err := sysio.ReadFile(n.disk, tablePath)
			testutil.Must(t, err)
			testutil.Must(t, sysio.AtomicWriteFile(n.disk, tablePath, c.edit(data), false))

			// The second start must not take what the first has saved for the old history.
			for range 2 {
				again := slave(t, n.disk, j)
				again.expect(c.want)
				if again.History() != "" {
					t.Error("the history was kept")
				}
				testutil.Must(t, again.Checkpoint())
			}
		})
	}
}

// A crash would make the foreign file look newer than the record.
func TestNoChangeWhileAFileCannotBeStamped(t *testing.T) {
	disk, j := faultfs.New(), new(statelogtest.Journal)
	testutil.Must(t, sysio.AtomicWriteFile(disk, tablePath, []byte(`{"values":{"a":"1"}}`), false))
	heal := disk.Inject(faultfs.Fault{Op: faultfs.OpWrite})
	n := master(t, disk, j)
	if n.Append(set("b", "2")) == nil {
		t.Error("the change was accepted")
	}
	heal()
	n.ok(n.Append(set("c", "3")))
	slave(t, disk.Kill(), j).expect("[a:1 c:3]")
}

func TestAFileAheadOfTheLogHidesNoRecord(t *testing.T) {
	j := new(statelogtest.Journal)
	old := master(t, faultfs.New(), j)
	old.ok(old.Change(set("a", "1")))
	old.ok(old.Change(set("b", "a value that is truncated")))
	testutil.Must(t, old.Checkpoint())
	j.Truncate(1)
	if n := slave(t, old.disk, j); n.History() != "" {
		t.Error("the history was kept")
	}
	successor := master(t, faultfs.New(), j)
	successor.ok(successor.Change(set("b", "2")))
	slave(t, old.disk, j).expect("[a:1 b:2]")
}

func TestAnUnconfirmedChangeFailsAndIsNotSaved(t *testing.T) {
	j := new(statelogtest.Journal)
	n := master(t, faultfs.New(), j)
	n.ok(n.Change(set("a", "1")))
	testutil.Must(t, n.Checkpoint())
	j.Fail(nil, errors.New("no slave"))
	nothing := func() ([]statelog.Entry, *wire.Error) { return nil, nil }
	if n.Change(set("b", "2")) == nil || n.Change(nothing) == nil || n.Checkpoint() == nil {
		t.Error("the change, its repetition or the checkpoint has succeeded")
	}
	j.Truncate(1)
	again := slave(t, n.disk, j)
	again.expect("[a:1]")
	if again.History() != n.History() {
		t.Error("a deposed master needs no snapshot")
	}
}

// A request may find that its change is already in a record that slaves do not sync.
func TestSlavesSyncAChangeThatWasAppendedEarlier(t *testing.T) {
	unchanged := func() ([]statelog.Entry, *wire.Error) { return nil, nil }
	for name, request := range map[string]func(*node) *wire.Error{
		"Change":      func(n *node) *wire.Error { return n.Change(unchanged) },
		"FlushSynced": func(n *node) *wire.Error { return n.FlushSynced(statelog.Topics) },
	} {
		t.Run(name, func(t *testing.T) {
			j := new(statelogtest.Journal)
			n := master(t, faultfs.New(), j)
			testutil.Must(t, n.Checkpoint())
			slaveDisk := n.disk.Kill()
			n.ok(n.Append(set("a", "1")))
			n.ok(request(n))
			n.ok(request(n))
			if records := len(j.All()); records > 2 {
				t.Errorf("the log has %d records; the repeated request needs none", records)
			}

			j.Truncate(j.SyncedOnSlaves()) // all machines lose power
			successor := slave(t, slaveDisk, j)
			successor.expect("[a:1]")
			if successor.History() != n.History() {
				t.Error("the slave has left out a record")
			}
		})
	}
}

func TestRefusedChangesHaveNoEffect(t *testing.T) {
	j := new(statelogtest.Journal)
	n := slave(t, faultfs.New(), j)
	if n.Change(set("a", "1")) != statelog.ErrNotMaster || n.FlushAll() != statelog.ErrNotMaster {
		t.Error("a slave has accepted a change")
	}
	testutil.Must(t, n.Lead())
	j.Fail(errors.New("disk full"), nil)
	if n.Change(set("a", "1")) == nil {
		t.Error("a change that cannot be appended has succeeded")
	}
	n.expect("[]")
}

func TestALargeChangeTakesSeveralRecords(t *testing.T) {
	j := new(statelogtest.Journal)
	n := master(t, faultfs.New(), j)
	n.ok(n.Append(func() (entries []statelog.Entry, _ *wire.Error) {
		for i := range 100_000 {
			entries = append(entries, statelog.Entry{Table: statelog.Topics, Key: fmt.Sprint(i), Value: make([]byte, i/3000)})
		}
		return entries, nil
	}))
	if got := len(slave(t, faultfs.New(), j).content.Values); got != 100_000 || len(j.All()) < 3 {
		t.Errorf("%d values from %d records", got, len(j.All()))
	}
}

func TestRecordsThatAreLeftOutEndTheHistory(t *testing.T) {
	j := new(statelogtest.Journal)
	n := master(t, faultfs.New(), j)
	n.ok(n.Change(set("a", "1")))
	testutil.Must(t, n.Checkpoint())
	switchedOff, malformed := n.disk.Kill(), n.disk.Kill()
	n.ok(n.Change(set("b", "2")))

	without := recovered(t, switchedOff, j, statelog.Groups)
	testutil.Must(t, without.Checkpoint())
	if without.History() == "" || slave(t, switchedOff, j).History() != "" {
		t.Error("the history must end when the table that has missed a record is used again")
	}

	_, err := j.Append([]byte{1, 1, 200}, statelog.Periodic)
	testutil.Must(t, err)
	n.ok(n.Change(set("c", "3")))
	again := slave(t, malformed, j)
	again.expect("[a:1 b:2 c:3]")
	if again.History() != "" {
		t.Error("the history was kept after a malformed record")
	}
}

// A record of another version stops the replay on purpose, so only the entries are random.
func FuzzRecord(f *testing.F) {
	const version = "\x01"
	f.Add([]byte("\x01\x01a\x011\xff\x00\x00"))
	f.Fuzz(func(t *testing.T, entries []byte) {
		j := new(statelogtest.Journal)
		_, err := j.Append(append([]byte(version), entries...), statelog.Periodic)
		testutil.Must(t, err)
		n, err := tryRecovered(t, faultfs.New(), j, statelog.Topics)
		if !errors.Is(err, dataformat.ErrNewer) && (err != nil || n.Position() != j.End()) {
			t.Errorf("stopped at %d: %v", n.Position(), err)
		}
	})
}

// If the broker skipped such a record, it would serve a state in which the store never was.
func TestRecordOfAnUnknownTableStopsTheReplay(t *testing.T) {
	j := new(statelogtest.Journal)
	_, err := j.Append([]byte("\x01\x01\x01a\x011\xff\x00\x00"), statelog.Periodic)
	testutil.Must(t, err)
	n, err := tryRecovered(t, faultfs.New(), j, statelog.Topics)
	if !errors.Is(err, dataformat.ErrNewer) {
		t.Errorf("the replay has ended with %v", err)
	}
	n.expect("[]")
}

func TestTableThatAnOlderReleaseHasSkippedCostsTheHistory(t *testing.T) {
	for skipped, want := range map[string]string{`[]`: "h", `["table 14"]`: ""} {
		disk := faultfs.New()
		content := `{"history":"h","saved":["topics"],"skipped":` + skipped + `}`
		file := statefile.New(disk, "/"+statelog.HistoryFile, slog.New(slog.DiscardHandler))
		_, err := file.Load(func([]byte) error { return nil })
		testutil.Must(t, err)
		file.Touch()
		testutil.Must(t, file.Save(func() []byte { return []byte(content) }))
		n := recovered(t, disk, new(statelogtest.Journal), statelog.Activity)
		testutil.Equal(t, "the history after skipping "+skipped, n.History(), want)
	}
}
