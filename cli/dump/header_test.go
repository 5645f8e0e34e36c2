package dump

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/dispatch"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/inspect"
)

// messageRef identifies a message by queue and offset.
type messageRef struct {
	topic  string
	queue  message.QueueID
	offset message.QueueOffset
}

// withQueues creates a closed store with three interleaved queues and returns each record's offset.
func withQueues(t *testing.T) (*faultfs.FS, map[messageRef]message.PhyOffset) {
	t.Helper()
	fsys, all := faultfs.New(), map[messageRef]message.PhyOffset{}
	st := opened(t, fsys)
	host := message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911"))
	add := func(topic string, id message.QueueID) {
		body := []byte("body")
		batch := []store.Message{{Queue: st.Queue(topic, id).Sequence(),
			Record: message.Record{Topic: []byte(topic), QueueID: id, Body: body, BodyCRC: message.BodyCRC(body),
				Properties: []byte("TAGS\x01TagA\x02"), BornHost: host, StoreHost: host, BornTimestamp: 1}}}
		if st.Append(batch); batch[0].Err != nil {
			t.Fatal(batch[0].Err)
		}
		all[messageRef{topic, id, batch[0].QueueOffset}] = batch[0].PhyOffset
	}
	for n := range 40 {
		add("T", 0)
		if n%2 == 0 {
			add("T", 1)
		}
		if n%8 == 0 {
			add("U", 0)
		}
	}
	add("U", 0)
	d := dispatch.New(dispatch.Options{Store: st, Shards: 2})
	d.Start(0)
	if !d.Stop(time.Now().Add(time.Minute)) {
		t.Fatal("not everything was dispatched")
	}
	if err := st.Close(true); err != nil {
		t.Fatal(err)
	}
	return fsys, all
}

// verifyOn runs dump --verify on fsys.
func verifyOn(t *testing.T, fsys sysio.FS) (code int, printed string) {
	t.Helper()
	o, err := parseDump(append([]string{"--verify", "--store", repairRoot}, repairSizes...))
	if err != nil {
		t.Fatal(err)
	}
	where, err := o.where()
	if err != nil {
		t.Fatal(err)
	}
	where.FS, where.LockHolder = fsys, nil
	d, err := inspect.Open(where)
	if err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	p := newPrinter(&out, false)
	code, err = runVerify(d, o, where, p, &out)
	if err != nil || p.flush() != nil {
		t.Fatal(err)
	}
	return code, out.String()
}

// --verify reports a record with a corrupt QUEUEID, QUEUEOFFSET, sysFlag or topic, both before and
// after recovery has skipped it. --fill replaces it with a filler at the same queue offset, and no
// other message or offset is lost.
func TestCorruptHeadersAreFilled(t *testing.T) {
	const logName = "commitlog/00000000000000000000"
	whole, all := withQueues(t)
	log, err := sysio.ReadFile(whole, filepath.Join(repairRoot, logName))
	if err != nil {
		t.Fatal(err)
	}
	for _, hit := range []messageRef{{"T", 0, 0}, {"T", 0, 10}, {"T", 0, 39}, {"T", 1, 5}, {"U", 0, 5}} {
		for _, c := range []struct {
			at   int64
			mask byte
		}{{15, 0x04}, {20, 0x10}, {23, 0x01}, {39, 0x04}, {93, 0x04}} {
			for i, form := range []string{"closed", "closed, and no state file", "started"} {
				if (c.at+int64(i))%testutil.Scale[int64](4, 1) != 0 {
					continue
				}
				t.Run(fmt.Sprintf("%v/byte %d/%s", hit, c.at, form), func(t *testing.T) {
					x, phy := whole.Kill(), all[hit]
					edit(t, x, logName, int64(phy)+c.at, []byte{log[int64(phy)+c.at] ^ c.mask})
					if form != "closed" {
						if err := x.Remove(filepath.Join(repairRoot, "peregrine.state")); err != nil {
							t.Fatal(err)
						}
					}
					if form == "started" {
						st := started(t, x)
						if n := st.Recovery().CorruptCount; n != 1 {
							t.Errorf("recovery skipped %d ranges, want 1", n)
						}
						if err := st.Close(true); err != nil {
							t.Fatal(err)
						}
					}
					line := fmt.Sprintf("finding record-damaged: %s at %d: ", logName, phy)
					if code, printed := verifyOn(t, x); code != exit.Failed || !strings.Contains(printed, line) ||
						!strings.Contains(printed, "corrupt header: claims ") {
						t.Errorf("--verify: exit %d without a line %q:\n%s", code, line, printed)
					}
					corrupt, err := sysio.ReadFile(x, filepath.Join(repairRoot, logName))
					if err != nil {
						t.Fatal(err)
					}
					if code, printed, err := repairOn(t, x, "--repair", "--fill", "--yes"); err != nil || code != exit.OK {
						t.Fatalf("exit %d: %v\n%s", code, err, printed)
					}
					if code, printed := verifyOn(t, x); code != exit.OK || !strings.Contains(printed, "0 findings, 0 notes") {
						t.Errorf("after the repair: exit %d\n%s", code, printed)
					}
					d, err := inspect.Open(inspect.Options{FS: x, Root: repairRoot, SegmentBytes: 65536, QueueFileBytes: 4000})
					if err != nil {
						t.Fatal(err)
					}
					r, err := d.RecordAt(phy)
					own := r.Topic == hit.topic && r.Queue == int32(hit.queue) && r.Offset == int64(hit.offset)
					if form == "started" && hit.offset == 0 { // a leading placeholder could also mark the start of the queue
						own = own || r.SysFlag&message.SysFlagTransactionMask == message.SysFlagTransactionRollback
					}
					if err != nil || r.Type != "filler" || !own {
						t.Errorf("replacement record: %+v, %v", r, err)
					}
					was, err := sysio.ReadFile(x,
						filepath.Join(repairRoot, "peregrine.repair", "0001", "commitlog", fmt.Sprintf("%020d", phy)))
					if err != nil || !bytes.Equal(was, corrupt[phy:int64(phy)+r.Size]) {
						t.Errorf("backup: %x, %v", was, err)
					}
					got := contentsOf(t, x)
					for ref, phy := range all {
						name := fmt.Sprintf("%s-%d", ref.topic, ref.queue)
						if have, served := got.messages[fmt.Sprintf("%s-%d", name, ref.offset)]; served == (ref == hit) ||
							served && have != phy {
							t.Errorf("%v is served from %d: %v", ref, have, served)
						}
						if got.next[name] <= ref.offset {
							t.Errorf("%s: next offset is %d", name, got.next[name])
						}
					}
					if len(got.messages) != len(all)-1 {
						t.Errorf("served %d of %d messages", len(got.messages), len(all))
					}
				})
			}
		}
	}
}

// After a queue directory is renamed its units are wrong, but the records must not be replaced.
func TestRenamedQueueKeepsItsRecords(t *testing.T) {
	for _, to := range []string{"T/7", "W/0"} {
		for _, form := range []string{"closed", "started"} {
			t.Run(to+"/"+form, func(t *testing.T) {
				whole, all := withQueues(t)
				x := whole.Kill()
				const from = repairRoot + "/consumequeue/T/0/00000000000000000000"
				units, err := sysio.ReadFile(x, from)
				if err != nil {
					t.Fatal(err)
				}
				dir := filepath.Join(repairRoot, "consumequeue", filepath.FromSlash(to))
				if err := errors.Join(x.Remove(from), x.MkdirAll(dir, 0o755),
					sysio.AtomicWriteFile(x, filepath.Join(dir, filepath.Base(from)), units, false)); err != nil {
					t.Fatal(err)
				}
				if form == "started" {
					if err := started(t, x).Close(true); err != nil {
						t.Fatal(err)
					}
				} else if code, printed := verifyOn(t, x); code != exit.Failed || strings.Contains(printed, "record-damaged") {
					t.Errorf("--verify: exit %d\n%s", code, printed)
				}
				if code, printed, err := repairOn(t, x, "--repair", "--fill", "--yes"); err != nil || code != exit.OK ||
					strings.Contains(printed, "filler of") {
					t.Errorf("exit %d: %v\n%s", code, err, printed)
				}
				if got := contentsOf(t, x); len(got.messages) != len(all) {
					t.Errorf("served %d of %d messages", len(got.messages), len(all))
				}
			})
		}
	}
}

// withKnownRange returns a store in which recovery has skipped six zeroed records, and which has
// then lost some queues. The record after the range belongs to queue 0 of T.
func withKnownRange(t *testing.T, lost ...string) (_ *faultfs.FS, intact int) {
	t.Helper()
	fsys, all := withQueues(t)
	from, to := all[messageRef{"T", 0, 10}], all[messageRef{"T", 0, 14}]
	edit(t, fsys, "commitlog/00000000000000000000", int64(from), make([]byte, to-from))
	if err := fsys.Remove(filepath.Join(repairRoot, "peregrine.state")); err != nil {
		t.Fatal(err)
	}
	if err := started(t, fsys).Close(true); err != nil {
		t.Fatal(err)
	}
	for _, queue := range lost {
		dir := filepath.Join(repairRoot, "consumequeue", queue)
		files, err := fsys.ReadDir(dir)
		for _, f := range files {
			err = errors.Join(err, fsys.Remove(filepath.Join(dir, f.Name)))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return fsys, len(all) - 6
}

// Once the queues are lost, only the state file leads past an unparsable range. A repair must keep
// the later records, also if an earlier one has ended before its first filler.
func TestRepairResumesWhereRecoveryDid(t *testing.T) {
	fsys, intact := withKnownRange(t, "T/0", "T/1", "U/0")
	interrupted := errors.New("interrupted")
	_, err := store.Open(store.Options{FS: fsys, Config: repairConfig(t),
		Prepare: func(begin func() error) error { return cmp.Or(begin(), interrupted) }})
	if !errors.Is(err, interrupted) {
		t.Fatal(err)
	}
	if code, printed, err := repairOn(t, fsys, "--repair", "--fill", "--yes"); err != nil || code != exit.OK {
		t.Fatalf("exit %d: %v\n%s", code, err, printed)
	}
	if got := len(contentsOf(t, fsys).messages); got != intact {
		t.Errorf("%d messages are left, want %d", got, intact)
	}
}

func TestRecoveryResumesAfterAPartlyFilledRange(t *testing.T) {
	fsys, intact := withKnownRange(t, "T/0") // the other queue gets two fillers
	remove := fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: filepath.Join(repairRoot, "commitlog", "*"), After: 1})
	if _, printed, err := repairOn(t, fsys, "--repair", "--fill", "--yes"); err == nil {
		t.Fatalf("the second filler has not failed:\n%s", printed)
	}
	remove()
	if got := len(contentsOf(t, fsys).messages); got != intact {
		t.Errorf("%d messages are left, want %d", got, intact)
	}
}

// Recovery blanks the unit that shows a header to be corrupt. If a repair forgot the header too,
// the consumers of the topic that it claims would get the message.
func TestInterruptedRepairRemembersACorruptHeader(t *testing.T) {
	const topicAt = 93
	fsys, all := withQueues(t)
	edit(t, fsys, "commitlog/00000000000000000000", int64(all[messageRef{"U", 0, 0}])+topicAt, []byte("V"))
	if err := fsys.Remove(filepath.Join(repairRoot, "peregrine.state")); err != nil {
		t.Fatal(err)
	}
	if err := started(t, fsys).Close(true); err != nil {
		t.Fatal(err)
	}

	remove := fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: filepath.Join(repairRoot, "commitlog", "*")})
	if _, printed, err := repairOn(t, fsys, "--repair", "--fill", "--yes"); err == nil {
		t.Fatalf("the filler has not failed:\n%s", printed)
	}
	remove()
	got := contentsOf(t, fsys).messages
	if _, exposed := got["V-0-0"]; exposed || len(got) != len(all)-1 {
		t.Errorf("%d of %d messages are served; one in the wrong topic: %v", len(got), len(all), exposed)
	}
}

// The queue is as Apache RocketMQ 5.1.0 leaves it, if it rejects a message after offset 9 and
// restarts before offset 20. A rebuild from the log is avoided, because only the entries
// always show the offsets at which Apache has served the messages.
func TestRepairKeepsAShiftedQueue(t *testing.T) {
	const lostUnit, corruptBody, bodyAt = 39, 15, 88
	fsys, all := withQueues(t)
	for offset := message.QueueOffset(10); offset < 20; offset++ {
		phy := int64(all[messageRef{"T", 0, offset}])
		edit(t, fsys, "commitlog/00000000000000000000", phy+queueOffsetLowByteAt, []byte{byte(offset + 1)})
	}
	if _, printed := verifyOn(t, fsys); !strings.Contains(printed, "T queue 0 offset 10: the record claims offset 11") {
		t.Errorf("--verify does not name the shifted queue:\n%s", printed)
	}
	edit(t, fsys, "consumequeue/T/0/00000000000000000000", lostUnit*20, make([]byte, 20))
	edit(t, fsys, "commitlog/00000000000000000000", int64(all[messageRef{"T", 0, corruptBody}])+bodyAt, []byte("x"))
	if code, printed, err := repairOn(t, fsys, "--repair", "--fill", "--yes"); code != 0 || err != nil {
		t.Fatalf("exit %d: %v\n%s", code, err, printed)
	}

	st := started(t, fsys)
	defer st.Close(false)
	for ref, phy := range all {
		u, err := st.Queue(ref.topic, ref.queue).UnitAt(ref.offset)
		if err != nil {
			t.Fatal(err)
		}
		testutil.Equal(t, fmt.Sprint("log offset of ", ref), u.Phy, phy)
		testutil.Equal(t, fmt.Sprint("hidden: ", ref), u.Hidden(), ref == messageRef{"T", 0, corruptBody})
	}
}
