package simulation

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"peregrine/cli/dump"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/kv"
	"peregrine/wire"
	"peregrine/wire/client"
)

// corruption is something that docs/internals/recovery.md says a store recovers from. It may cost
// the record of the victim, and nothing else.
type corruption struct {
	apply func(c *storeCopy, victim record) (applies bool)
	loses bool
	// late means that only a read finds it, and the start after that repairs it.
	late bool
	// stays means that a repair leaves it, and reports it.
	stays bool
	// reroutes means that the record stays valid and claims another place. Only the next record of
	// its queue can show that.
	reroutes bool
	// revives means that the messages of a deleted topic may reappear, as
	// docs/reference/store-errors.md says.
	revives bool
}

// The places of some fields in a record whose hosts are IPv4 addresses.
const sizeField, magicField, queueField, offsetField, positionField, bodyField = 0, 4, 12, 20, 28, 88

var corruptions = map[string]corruption{
	"body":     {apply: flipInRecord(bodyField), loses: true},
	"size":     {apply: flipInRecord(sizeField + 3), loses: true},
	"magic":    {apply: flipInRecord(magicField), loses: true},
	"queue":    {apply: flipInRecord(queueField + 3), loses: true, reroutes: true},
	"offset":   {apply: flipInRecord(offsetField + 7), loses: true, reroutes: true},
	"far":      {apply: flipInRecord(offsetField + 5), loses: true, reroutes: true},
	"position": {apply: flipInRecord(positionField + 7), loses: true},
	"topic": {loses: true, reroutes: true, apply: func(c *storeCopy, victim record) bool {
		return flipInRecord(bodyField+len(victim.body)+1)(c, victim)
	}},

	"unit":       {apply: changeUnit(func(unit []byte, bit int) { unit[4+bit/8%8] ^= 1 << (bit % 8) })},
	"hole":       {apply: changeUnit(func(unit []byte, _ int) { clear(unit) })},
	"shortqueue": {apply: shorten("consumequeue/[A-C]/?/*")},
	"shortext": {apply: func(c *storeCopy, victim record) bool {
		// While they are switched off, a repair reports these files and leaves them alone.
		return c.cfg.EnableConsumeQueueExt && shorten("consumequeue_ext/[A-C]/?/*")(c, victim)
	}},
	"shortindex": {apply: shorten("index/*")},
	"checkpoint": {apply: func(c *storeCopy, victim record) bool {
		// With several directories, one that points past the log looks like a missing disk.
		return !strings.Contains(c.cfg.StorePathCommitLog, ",") && flipInFile("checkpoint", 48)(c, victim)
	}},
	"tombstones": {apply: flipInFile("peregrine.deleted", math.MaxInt), revives: true},
	"nostones": {revives: true, apply: func(c *storeCopy, victim record) bool {
		return shorten("peregrine.deleted")(c, victim) && shorten("peregrine.deleted.bak")(c, victim)
	}},
	"indexgap": {apply: func(c *storeCopy, _ record) bool {
		files := c.filesLike("index/*")
		if len(files) > 2 {
			c.remove(variant(c.step, files[1:len(files)-1]...))
		}
		return len(files) > 2
	}},
	"item":   {apply: (*storeCopy).breakChain, late: true},
	"table":  {apply: flipInFile("consumequeue_kv/queues/*.sst", 64), late: true},
	"strays": {apply: (*storeCopy).addStrays, stays: true},

	"copy":      {apply: (*storeCopy).flipInCopy, loses: true, stays: true},
	"copyunit":  {apply: (*storeCopy).flipInUnitOfCopy, loses: true, stays: true},
	"copyqueue": {apply: (*storeCopy).removeCompactedQueue},
}

func (g *generator) corrupt() {
	if g.features.has(tier) { // the copy would write to the same one
		return
	}
	if g.IntN(4) == 0 {
		g.expire()
	}
	kinds := slices.Sorted(maps.Keys(corruptions))
	g.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	g.add("corrupt what=%s pick=%d then=%s", strings.Join(kinds[:4], ","), g.IntN(1000), g.oneOf("0 kill repair"))
}

// flipInRecord also removes the state file, because only a scan looks at every record.
func flipInRecord(at int) func(*storeCopy, record) bool {
	return func(c *storeCopy, victim record) bool {
		within := victim.position % c.cfg.MappedFileSizeCommitLog
		files := c.filesLike(fmt.Sprintf("*log*/%020d", victim.position-within))
		if len(files) == 0 {
			return false
		}
		data := c.read(files[0])
		data[int(within)+at] ^= 1 << (c.step.number("pick") % 3)
		c.write(files[0], data)
		c.remove("peregrine.state")
		return true
	}
}

func changeUnit(change func(unit []byte, bit int)) func(*storeCopy, record) bool {
	return func(c *storeCopy, victim record) bool {
		const unitBytes = 20
		within := victim.offset * unitBytes % c.cfg.MappedFileSizeConsumeQueue
		files := c.filesLike(fmt.Sprintf("consumequeue/%s/%d/%020d", victim.topic, victim.queue, victim.offset*unitBytes-within))
		if len(files) == 0 || victim.position < c.logBegin() {
			return false
		}
		data := c.read(files[0])
		change(data[within:within+unitBytes], c.step.number("pick"))
		c.write(files[0], data)
		c.remove("peregrine.state")
		return true
	}
}

func (c *storeCopy) logBegin() (position int64) {
	_, _ = fmt.Sscanf(path.Base(c.usedLogFiles()[0]), "%d", &position)
	return position
}

// changeFile changes one of the files that match a pattern, and reports whether there is one.
func (c *storeCopy) changeFile(pattern string, change func(data []byte) []byte) bool {
	files := c.filesLike(pattern)
	if len(files) > 0 {
		file := variant(c.step, files...)
		c.s.trace.printf("  %s", file)
		c.write(file, change(c.read(file)))
	}
	return len(files) > 0
}

// shorten leaves an odd length, which no setting can have made.
func shorten(pattern string) func(*storeCopy, record) bool {
	return func(c *storeCopy, _ record) bool {
		return c.changeFile(pattern, func(data []byte) []byte { return data[:c.step.number("pick")%(len(data)/2)|1] })
	}
}

// flipInFile flips a bit among the first bytes.
func flipInFile(pattern string, first int) func(*storeCopy, record) bool {
	return func(c *storeCopy, _ record) bool {
		return c.changeFile(pattern, func(data []byte) []byte {
			bit := c.step.number("pick")
			data[bit/8%min(first, len(data))] ^= 1 << (bit % 8)
			return data
		})
	}
}

func (c *storeCopy) indexItems(file string) int {
	return int(binary.BigEndian.Uint32(c.read(file)[36:])) - 1
}

// breakChain lets the items of an index file name predecessors that do not exist. It spares the
// first and the last, which are all that a start looks at.
func (c *storeCopy) breakChain(record) bool {
	const headerBytes, slotBytes, itemBytes, previousField = 40, 4, 20, 16
	return c.changeFile("index/*", func(data []byte) []byte {
		for item := 2; item < int(binary.BigEndian.Uint32(data[36:]))-1; item++ {
			data[headerBytes+slotBytes*int(c.cfg.MaxHashSlotNum)+itemBytes*item+previousField] ^= 0x40
		}
		return data
	})
}

// addStrays adds what editors, copies and file systems leave in directories.
func (c *storeCopy) addStrays(record) bool {
	for name := range strings.FieldsSeq(`commitlog/notes.txt commitlog/lost+found/1 consumequeue/.DS_Store consumequeue/A/notes.txt
		consumequeue_ext/.DS_Store consumequeue_ext/A/notes.txt index/notes.txt`) {
		c.write(name, []byte("left behind"))
	}
	for _, file := range c.filesLike("compaction/*/*/*/0*") {
		c.write(path.Join(path.Dir(file), "notes.txt"), []byte("left behind"))
	}
	return true
}

func (c *storeCopy) flipInCopy(victim record) (applies bool) {
	for _, file := range c.filesLike(fmt.Sprintf("compaction/compactionLog/%s/%d/0*", victim.topic, victim.queue)) {
		data := c.read(file)
		if at := bytes.Index(data, victim.body); at >= 0 {
			data[at] ^= 1
			c.write(file, data)
			applies = true
		}
	}
	return applies
}

// flipInUnitOfCopy makes the size in the victim's unit negative.
func (c *storeCopy) flipInUnitOfCopy(victim record) (applies bool) {
	const unitBytes, unitSizeField, unitOffsetField = 46, 8, 28
	for _, file := range c.filesLike(fmt.Sprintf("compaction/compactionCq/%s/%d/0*", victim.topic, victim.queue)) {
		data := c.read(file)
		for unit := range slices.Chunk(data, unitBytes) {
			isUsed := len(unit) == unitBytes && binary.BigEndian.Uint32(unit[unitSizeField:]) > 0
			if isUsed && int64(binary.BigEndian.Uint64(unit[unitOffsetField:])) == victim.offset {
				unit[unitSizeField] ^= 0x80
				applies = true
			}
		}
		c.write(file, data)
	}
	return applies
}

func (c *storeCopy) removeCompactedQueue(victim record) bool {
	c.remove("consumequeue/"+victim.topic, "consumequeue_kv/queues")
	return len(c.filesLike("compaction/compactionLog/"+victim.topic+"/*/0*")) > 0
}

// reading is what a copy serves of the messages that the model has found in their queues.
type reading struct {
	pulled map[*sent]record
	keyed  map[*sent]bool // found by their key
}

// hasNext reports whether a record of one message follows m in its queue.
func (r reading) hasNext(m *sent) bool {
	return slices.ContainsFunc(m.topic.messages, func(next *sent) bool {
		return r.pulled[next].id != "" && next.queue == m.queue && next.offset == m.offset+1 && !next.inBatch
	})
}

// corrupt applies each of the corruptions that what names to a copy of the store. That must then
// serve what an intact copy serves. With then, it is also killed or repaired, and read again.
func (s *simulation) corrupt(st step) {
	if s.tierUsed || !s.stopsForCopy() {
		return
	}
	intact := s.copyStore(st, "no corruption")
	intact.boot()
	want := intact.readAll(nil)
	intact.expectLocked()
	intact.shutDown()

	for _, what := range st.list("what") {
		victims := slices.DeleteFunc(slices.Clone(s.messages), func(m *sent) bool {
			lacksCopy := strings.HasPrefix(what, "copy") && m.topic.kind != compaction
			return want.pulled[m].id == "" || m.inBatch || lacksCopy || corruptions[what].reroutes && !want.hasNext(m)
		})
		if len(victims) == 0 {
			continue
		}
		victim := want.pulled[variant(st, victims...)]
		c := s.copyStore(st, fmt.Sprintf("the corruption %q (the victim is %s at %d)", what, victim.id, victim.position))
		if corruptions[what].apply(c, victim) {
			c.recoverFrom(corruptions[what], want, victim)
			s.outcome.Counts["corruptions: "+what]++
		}
	}
}

func (c *storeCopy) recoverFrom(kind corruption, want reading, victim record) {
	c.mayRevive = kind.revives
	if kind.loses {
		want = reading{maps.Clone(want.pulled), want.keyed}
		maps.DeleteFunc(want.pulled, func(_ *sent, r record) bool { return r.position == victim.position })
	}
	if kind.late {
		c.meetCorruption(want)
	}
	c.boot()
	c.expect(want)
	switch c.step.text("then") {
	case "kill":
		c.crash(c.process, killed)
		c.shutDown()
	case "repair":
		c.shutDown()
		c.repair(kind.stays || (kind.revives && c.s.hasTopicDeletedTwice()))
	default:
		c.shutDown()
		return
	}
	c.boot()
	c.expect(want)
	c.shutDown()
}

// hasTopicDeletedTwice reports whether two deleted topics of one name had messages. Without their
// tombstone, no queue is left to tell them apart, so a repair reports their offsets.
func (s *simulation) hasTopicDeletedTwice() bool {
	deleted := map[string]*topic{}
	for _, m := range s.messages {
		if !m.topic.deleted() {
			continue
		}
		if other := deleted[m.topic.name]; other != nil && other != m.topic {
			return true
		}
		deleted[m.topic.name] = m.topic
	}
	return false
}

// meetCorruption reads everything once. The start itself may make the read that fails.
func (c *storeCopy) meetCorruption(want reading) {
	switch err := c.start(c.newProcess()); {
	case err == nil:
		c.readAll(&want)
	case !errors.Is(err, kv.ErrCorrupt):
		c.fail("no start", "%v", err)
	}
	c.shutDown()
}

func (c *storeCopy) boot() {
	if err := c.start(c.newProcess()); err != nil {
		c.fail("no start", "%v", err)
	}
}

func (c *storeCopy) shutDown() {
	p := c.process
	c.stop()
	if err := p.fatal.Load(); err != nil {
		c.fail("fatal error", "%v", *err)
	}
	if line := c.log.loggedBug(); line != "" {
		c.fail("bug in the log", "%s", line)
	}
}

func (c *storeCopy) repair(mayFind bool) {
	var output testutil.Log
	args := slices.Concat([]string{"--repair", "--fill", "--yes"}, c.settings)
	if code := exit.Run(dump.CommandOn(c.disk), args, &output, &output); code != exit.OK && !(mayFind && code == exit.Failed) {
		c.fail("failed repair", "dump --repair exits with %d:\n%s", code, output.String())
	}
}

// expectLocked starts a second broker on the directory of one that runs.
func (c *storeCopy) expectLocked() {
	second := &node{surroundings: c.surroundings, ip: "10.0.0.4", logger: c.logger, cfg: c.cfg, disk: c.disk}
	if err := second.start(second.newProcess()); !errors.As(err, new(*store.LockedError)) {
		c.fail("no rejection", "the result of a second start is %v", err)
	}
	c.watchDisk(c.process)
}

// expect gives the queues and the index time to be rebuilt.
func (c *storeCopy) expect(want reading) {
	began := time.Now()
	for pause := 100 * time.Millisecond; ; pause *= 2 {
		got := c.readAll(&want)
		missing := slices.IndexFunc(c.s.messages, func(m *sent) bool {
			return want.pulled[m].id != "" && (got.pulled[m].id == "" || want.keyed[m] && !got.keyed[m])
		})
		if missing < 0 {
			return
		}
		if m := c.s.messages[missing]; time.Since(began) > patience {
			c.fail("lost message", "%v is missing; pulled: %v, found by key: %v", m, got.pulled[m].id != "", got.keyed[m])
		}
		time.Sleep(pause)
	}
}

// readAll fails for a record that is changed or in the wrong place. It looks up the keys that like
// has, or else a sample.
func (c *storeCopy) readAll(like *reading) reading {
	got := reading{map[*sent]record{}, map[*sent]bool{}}
	conn, err := c.s.dial(c.addr())
	if err != nil {
		return got
	}
	defer conn.Close()
	for _, t := range c.s.topics() {
		for queue := range t.queues {
			c.readQueue(conn, t, queue, got.pulled)
		}
	}
	const sample = 12
	for i, m := range c.s.messages {
		if like != nil && like.keyed[m] || like == nil && got.pulled[m].id != "" && i%(1+len(c.s.messages)/sample) == 0 {
			r := callOn(conn, responseTime)(wire.RequestQueryMessage, &wire.QueryMessageRequestHeader{Topic: m.topic.name, Key: m.id,
				MaxNum: 32, EndTimestamp: math.MaxInt64, UniqueKeyQuery: new(true)}, nil)
			// An index that was off for a while has only a part, and a new one may have another.
			got.keyed[m] = r.ok() && len(c.s.records(r.Body)) > 0 && m.at.After(c.s.indexed) && m.position >= c.logBegin()
		}
	}
	return got
}

func (c *storeCopy) readQueue(conn *client.Conn, t *topic, queue int, pulled map[*sent]record) {
	for from := int64(0); ; {
		cmd, err := conn.Do(client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte(auditGroup), Topic: []byte(t.name),
			QueueID: int32(queue), QueueOffset: from, MaxMsgNums: 32, SysFlag: wire.PullSysFlagSubscription, Subscription: []byte("*")}),
			responseTime)
		var h wire.PullMessageResponseHeader
		if err != nil || wire.DecodeHeader(cmd, &h) != nil {
			return
		}
		next := max(h.NextBeginOffset, h.MinOffset) // a slave does not correct an offset
		if next <= from {
			return
		}
		for _, r := range c.s.records(cmd.Body) {
			m := t.byID[r.id]
			if old := c.s.byID[r.id]; m == nil && c.mayRevive && old != nil && old.topic.name == t.name {
				continue
			}
			place := fmt.Sprintf("offset %d of %s/%d", r.offset, t.name, queue)
			switch {
			case m == nil:
				c.fail("foreign message", "%s has %s, which was not sent to that topic", place, r.id)
			case !bytes.Equal(r.body, m.body):
				c.fail("changed message", "%s has %v with the body %q, want %q", place, m, r.body, m.body)
			case m.queue != queue:
				c.fail("moved message", "%s has %v, which was sent to queue %d", place, m, m.queue)
			case m.pending == nil && m.isPlaced() && m.offset != r.offset:
				c.fail("moved message", "%s has %v, whose sender was given offset %d", place, m, m.offset)
			}
			// A reserve time may end between two readings, and a pass may be finished by a start.
			if m.isPlaced() && m.offset == r.offset && t.reserve == 0 && m.expired == nil && !c.s.mayBeSuperseded(m) {
				pulled[m] = r
			}
		}
		from = next
	}
}
