package transaction

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// The records written for commit, rollback and unknown.
func TestEndRecordsMatchApache(t *testing.T) {
	b := newFixture(t, defaults())
	one, two, three := b.half("p", "one"), b.half("p", "two"), b.half("p", "three")
	b.mustEnd(one, commit)
	b.mustEnd(two, rollback)
	b.mustEnd(b.half("p", "four"), commit)
	if r := b.end("p", three, 0, false); !r.None {
		t.Errorf("the unknown state got a response: %+v", r)
	}
	testutil.Must(t, b.flushOps())
	if got := b.bodies("T", 1); got != "[one four]" {
		t.Errorf("visible: %s", got)
	}
	v := b.read("T", 1)[0]
	testutil.Equal(t, "system flag", v.SysFlag, commit)
	testutil.Equal(t, "prepared transaction offset", v.PreparedTransactionOffset, one.phy)
	testutil.Equal(t, "flag", v.Flag, 5)
	testutil.Equal(t, "REAL_TOPIC", property(&v, "REAL_TOPIC"), "")
	testutil.Equal(t, "TRAN_MSG", property(&v, "TRAN_MSG"), "true")
	// The rollback is written at once, and the commits share an op message.
	if got := b.bodies("RMQ_SYS_TRANS_OP_HALF_TOPIC", 0); got != "[1, 0,3,]" {
		t.Errorf("op messages: %s", got)
	}
	for _, op := range b.read("RMQ_SYS_TRANS_OP_HALF_TOPIC", 0) {
		if string(op.Properties) != "WAIT\x01true\x02TAGS\x01d\x02" {
			t.Errorf("properties of an op message: %q", op.Properties)
		}
	}
}

func TestEndErrorsMatchApache(t *testing.T) {
	b := newFixture(t, defaults())
	at := b.half("p", "x")
	immune := b.half("p", "y", "CHECK_IMMUNITY_TIME_IN_SECONDS", "10")
	plain := store.Message{Record: message.Record{Topic: []byte("T"), Body: []byte("z"), BodyCRC: message.BodyCRC([]byte("z"))}}
	testutil.Must(t, b.Send(&plain, false))
	b.clock += 10_001
	for _, c := range []struct {
		name, group string
		at          location
		fromCheck   bool
		code        wire.ResponseCode
		remark      string
	}{
		{"group", "q", at, false, 1, "The producer group wrong"},
		{"offset", "p", location{at.offset + 1, at.phy}, false, 1, "The transaction state table offset wrong"},
		{"no record", "p", location{at.offset, at.phy + 1}, false, 1, "Find prepared transaction message failed"},
		{"beyond the log", "p", location{at.offset, 1 << 40}, false, 1, "Find prepared transaction message failed"},
		{"no half", "", location{0, plain.PhyOffset}, false, 1, "Find prepared transaction message failed"},
		{"immunity is over", "p", immune, false, wire.ResponseIllegalOperation, ""},
		{"immunity is over, from a check", "p", immune, true, 0, ""},
	} {
		if r := b.end(c.group, c.at, commit, c.fromCheck); r.Code != c.code || r.Remark != c.remark {
			t.Errorf("%s: %d %q", c.name, r.Code, r.Remark)
		}
	}
}

// A half message is not checked during its immunity, then checked the configured number of times,
// then moved to the discard topic.
func TestImmunityChecksAndDiscard(t *testing.T) {
	s := defaults()
	s.CheckMax = 5
	b := newFixture(t, s)
	b.half("p", "x", "CHECK_IMMUNITY_TIME_IN_SECONDS", "20")
	born := b.clock
	for checked := 0; b.bodies("TRANS_CHECK_MAX_TIME_TOPIC", 0) != "[x]"; {
		b.clock += 2000
		b.Round()
		checks := b.takeChecks()
		age := b.clock - born
		what := fmt.Sprintf("checks at an age of %d ms", age)
		if age <= 20_000 {
			testutil.Equal(t, what, len(checks), 0)
		} else if checked < 5 {
			testutil.Equal(t, what, len(checks), 1)
		}
		for _, c := range checks {
			checked++
			if got := property(&c.record, "TRANSACTION_CHECK_TIMES"); got != fmt.Sprint(checked) || string(c.record.Topic) != "T" ||
				c.record.QueueID != 1 || c.record.Flag != 5 {
				t.Errorf("check %d: times %s, %s-%d, flag %d", checked, got, c.record.Topic, c.record.QueueID, c.record.Flag)
			}
		}
		if b.clock-born > 100_000 {
			t.Fatalf("not discarded after %d checks", checked)
		}
	}
	gone := b.read("TRANS_CHECK_MAX_TIME_TOPIC", 0)[0]
	if b.Stats().Checks != 5 || property(&gone, "TRANSACTION_CHECK_TIMES") != "5" || property(&gone, "REAL_TOPIC") != "T" ||
		len(b.read(string(halfTopic), 0)) != 1+1 {
		t.Errorf("%d checks, %q", b.Stats().Checks, gone.Properties)
	}
	b.clock += 30_000
	if b.Round(); len(b.takeChecks()) != 0 {
		t.Error("checked after it was discarded")
	}
	// After a resume it is checked again and can commit.
	if r := b.Resume(string(message.AppendOffsetMsgID(nil, gone.StoreHost, gone.PhyOffset))); r != nil {
		t.Fatal(r)
	}
	b.clock += 30_000
	b.Round()
	checks := b.takeChecks()
	if len(checks) != 1 {
		t.Fatalf("%d checks after resume", len(checks))
	}
	if r := b.end("p", checks[0].location(), commit, true); r.Code != 0 {
		t.Fatalf("%+v", r)
	}
	if got := b.bodies("T", 1); got != "[x]" {
		t.Errorf("visible: %s", got)
	}
	for _, id := range []string{"", "xyz", string(message.AppendOffsetMsgID(nil, gone.StoreHost, 1<<40)),
		string(message.AppendOffsetMsgID(nil, gone.StoreHost, 0))} {
		if r := b.Resume(id); r == nil || r.Code != wire.ResponseSystemError {
			t.Errorf("resume %q: %v", id, r)
		}
	}
}

// An offline group, corrupt half messages and one that cannot be copied do not block the checks
// of others.
func TestBadHalfMessagesDoNotBlockChecks(t *testing.T) {
	b := newFixture(t, defaults())
	b.half("absent", "dead group")
	b.half("p", "no number", "TRANSACTION_CHECK_TIMES", "abc", "TRAN_PREPARED_QUEUE_OFFSET", "x", "CHECK_IMMUNITY_TIME_IN_SECONDS", "later")
	b.half("p", "immune and corrupt", "TRAN_PREPARED_QUEUE_OFFSET", "x", "CHECK_IMMUNITY_TIME_IN_SECONDS", "3600")
	b.half("p", "too long", "long", strings.Repeat("x", message.PropertiesBytesMax-200))
	nowhere := store.Message{Record: message.Record{Topic: halfTopic, Body: []byte("n"), BodyCRC: message.BodyCRC([]byte("n")),
		BornTimestamp: b.clock}}
	testutil.Must(t, b.Send(&nowhere, false))
	// no record begins there
	testutil.Must(t, b.store.Queue("RMQ_SYS_TRANS_HALF_TOPIC", 0).AppendUnits(5, []store.Unit{{Phy: nowhere.PhyOffset + 1, Size: 100}}))
	b.reject = func(m *store.Message) error {
		if len(m.Properties) > message.PropertiesBytesMax-60 && string(m.Topic) == string(halfTopic) {
			return store.ErrProperties
		}
		return nil
	}
	b.store.Queue("RMQ_SYS_TRANS_HALF_TOPIC", 0).RaiseNext(6)
	b.mustEnd(b.half("p", "ended"), commit)
	for i := range 1000 {
		b.half("p", fmt.Sprint(i))
	}
	seen := map[string]int{}
	for round := range 4 {
		b.clock += 30_000
		b.Round()
		for _, c := range b.takeChecks() {
			seen[string(c.record.Body)]++
		}
		if half, op := b.progressed(); half != 0 || op != 0 {
			t.Errorf("round %d: progress %d and %d has passed a waiting transaction", round, half, op)
		}
	}
	for i := range 1000 {
		if n := seen[fmt.Sprint(i)]; n != 4 {
			t.Fatalf("half message %d was checked %d times in 4 rounds", i, n)
		}
	}
	if seen["dead group"] != 0 || seen["no number"] != 4 || seen["immune and corrupt"] != 0 {
		t.Errorf("%d, %d, %d", seen["dead group"], seen["no number"], seen["immune and corrupt"])
	}
	if b.Stats().Corrupt == 0 || b.Stats().ChecksUnsent != 8 {
		t.Errorf("%+v", b.Stats())
	}
	b.online["absent"] = 2
	b.dead[1] = true
	b.clock += 30_000
	b.Round()
	found := false
	for _, c := range b.takeChecks() {
		found = found || string(c.record.Body) == "dead group" && c.conn == 2 && property(&c.record, "TRANSACTION_CHECK_TIMES") == "1"
	}
	if !found {
		t.Error("the reconnected group was not checked on its live connection")
	}
}

// Rejected appends only delay the checks: none is skipped or repeated.
func TestRejectedAppendsOnlyDelayChecks(t *testing.T) {
	b := newFixture(t, defaults())
	for i := range 200 {
		b.half("p", fmt.Sprint(i))
	}
	b.clock += 30_000
	left := 100
	b.reject = func(*store.Message) error {
		if left--; left < 0 {
			return store.ErrDiskFull
		}
		return nil
	}
	b.Round()
	if half, _ := b.progressed(); half != 100 || len(b.takeChecks()) != 100 {
		t.Errorf("progress %d", half)
	}
	b.reject = nil
	b.Round()
	// The other hundred, and the copies of the first, which stay in place.
	if half, _ := b.progressed(); half != 200 || len(b.takeChecks()) != 200 {
		t.Errorf("progress %d", half)
	}
}

// A round knows outcomes that are not yet in the op queue, and ending an older copy ends the
// newest.
func TestNothingThatEndedIsChecked(t *testing.T) {
	b := newFixture(t, defaults())
	one, late := b.half("p", "one"), b.half("p", "late")
	b.clock += 7000
	b.mustEnd(one, commit)
	b.Round()
	checks := b.takeChecks()
	if len(checks) != 1 || string(checks[0].record.Body) != "late" {
		t.Fatalf("%d checks", len(checks))
	}
	b.mustEnd(late, commit) // by its first location, although a copy exists
	for range 3 {
		b.clock += 30_000
		b.Round()
	}
	if n := len(b.takeChecks()); n != 0 || b.bodies("T", 1) != "[one late]" {
		t.Errorf("%d checks, visible %s", n, b.bodies("T", 1))
	}
	half, op := b.progressed()
	if half != 3 || op != b.store.Queue("RMQ_SYS_TRANS_OP_HALF_TOPIC", 0).Max() {
		t.Errorf("progress %d and %d", half, op)
	}
	if r := b.end("p", late, commit, false); r.Code != 0 || b.bodies("T", 1) != "[one late]" {
		t.Errorf("a second commit must have no effect: %+v %s", r, b.bodies("T", 1))
	}
}

// After a kill between copying and saving the progress, each half message is checked only once.
func TestCopiesOfAKilledRoundAreFound(t *testing.T) {
	b := newFixture(t, defaults())
	for i := range 100 {
		b.half("p", fmt.Sprint(i))
	}
	b.half("p", "immune", "CHECK_IMMUNITY_TIME_IN_SECONDS", "3600")
	b.clock += 30_000
	before, err := sysioRead(b, "data/config/consumerOffset.json")
	b.Round()
	first := b.takeChecks()
	sysioWrite(b, "data/config/consumerOffset.json", before, err)
	b.restart(false)
	b.clock += 30_000
	b.Round()
	second := b.takeChecks()
	if len(first) != 100 || len(second) != 100 {
		t.Fatalf("%d and %d checks", len(first), len(second))
	}
	for i, c := range second {
		if property(&c.record, "TRANSACTION_CHECK_TIMES") != "2" {
			t.Fatal("the first copy was checked again")
		}
		// Respond to both checks. The older one also ends the newest copy.
		b.mustEnd(first[i].location(), rollback)
	}
	b.clock += 30_000
	if b.Round(); len(b.takeChecks()) != 0 {
		t.Error("ended halves are checked")
	}
	if got := len(b.read("RMQ_SYS_TRANS_HALF_TOPIC", 0)); got != 101+100 {
		t.Errorf("%d records", got)
	}
}

// Progress outside its queue is corrected and saved.
func TestProgressIsCorrected(t *testing.T) {
	b := newFixture(t, defaults())
	b.half("p", "x")
	b.table.Set(string(groupBytes), string(halfTopic), 0, 1_000_000_000)
	b.table.Set(string(groupBytes), string(opTopic), 0, 77)
	b.Round()
	if half, op := b.progressed(); half != 1 || op != 0 {
		t.Errorf("progress %d and %d", half, op)
	}
	b.half("p", "y")
	b.clock += 30_000
	if b.Round(); len(b.takeChecks()) != 1 {
		t.Error("not checked")
	}
}

// A power cut can lose the pages of a half message and keep those of its op message.
func TestOpOfALostHalfMessageDoesNotEndItsSuccessor(t *testing.T) {
	for _, restart := range []bool{false, true} {
		b := newFixture(t, defaults())
		b.mustEnd(b.half("p", "kept"), commit)
		b.addOp(1)
		b.restart(true)

		successor := b.half("p", "successor")
		if restart {
			b.restart(false)
		}
		b.Round()
		b.mustEnd(successor, commit)
		if got := b.bodies("T", 1); got != "[kept successor]" {
			t.Errorf("restart %v: delivered %s", restart, got)
		}
	}
}
