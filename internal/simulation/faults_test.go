package simulation

import (
	"context"
	"path"
	"slices"
	"strings"
	"time"

	"peregrine/cli/dump"
	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/tiered"
	"peregrine/store/tiered/tiertest"
	"peregrine/wire"
)

func (s *simulation) waitStep(st step) {
	s.up()
	if len(s.history.topics) > 0 { // those runs let clients expire
		s.announceProducer()
	}
	s.sleep(st.duration("for"))
}

// waitInCluster does not need a master. Meanwhile the client keeps its route up to date.
func (s *simulation) waitInCluster(st step) {
	for end := time.Now().Add(st.duration("for")); time.Now().Before(end); {
		s.pause(min(time.Until(end), time.Second))
		s.checkRoles()
		if master := s.cluster.master(); master != nil && !s.cluster.hasFault() {
			s.up()
		}
	}
}

func (s *simulation) downtime(st step) {
	s.down(stopped)
	time.Sleep(st.duration("for"))
}

// stepClock sets the wall clock forward or back.
func (s *simulation) stepClock(st step) {
	s.settle()
	s.history.stepClock()
	s.node.skew.Add(int64(st.duration("by")))
	s.tick()
}

// fillDisk sets the percentage of the disk that is used; see node.fillDisk.
func (s *simulation) fillDisk(st step) {
	s.noticeCrash()
	s.setDiskUsed(st.number("used"))
}

func (s *simulation) setDiskUsed(percent int) {
	s.tick()
	if s.diskUsed > 85 {
		s.rejecting = time.Now()
	}
	if s.conditions().exhausted() {
		s.tierFailed = time.Now() // it could not write its manifest
	}
	s.diskUsed = percent
	s.node.fillDisk(s.diskUsed)
	s.tick()
}

// failSync lets the next sync of the log fail, which is fatal.
func (s *simulation) failSync(step) {
	s.up()
	s.syncFails = true
	s.tick()
	for _, dir := range s.node.cfg.LogDirs() {
		s.node.disk.Inject(faultfs.Fault{Op: faultfs.OpContentSync, Path: dir + "/*", Times: 1})
	}
}

// hang stops the disk or a goroutine for a time. The script goes on meanwhile.
func (s *simulation) hang(st step) {
	s.up()
	s.tick()
	s.node.beginHang(st)
	s.tick()
}

// failIO lets two reads or changes of the files that match a pattern fail, after some have worked.
// A write that fails stores a part. With fatal, requests may fail and the process may exit, until
// its next start.
func (s *simulation) failIO(st step) {
	s.up()
	s.syncFails = s.syncFails || st.has("fatal")
	s.tick()
	s.node.disk.Inject(faultfs.Fault{Op: changesDisk | faultfs.OpRead, Path: path.Join(root, st.text("path")), After: st.number("after"),
		Times: 2, Short: 10})
}

// throttle limits the messages per second that all users and topics may produce or consume, as what
// says. Without a rate it ends both limits. Only applications may be at work meanwhile.
func (s *simulation) throttle(st step) {
	s.up()
	s.throttled = true
	s.tick()
	rate := int64(st.number("rate"))
	h := &wire.UpdateQuotaRequestHeader{ProduceMessages: new(int64(0)), ConsumeMessages: new(int64(0))}
	if st.text("what") == "produce" {
		h.ProduceMessages = &rate
	} else {
		h.ConsumeMessages = &rate
	}
	lifted := rate == 0
	for _, h.Subject = range []string{wire.SubjectTopic + "*", wire.SubjectUser + "*"} {
		if s.hasKind("user") || h.Subject == wire.SubjectTopic+"*" {
			lifted = s.call(wire.RequestUpdateQuota, h, nil).ok() && lifted
		}
	}
	s.throttled = !lifted
}

// lie makes the log's syncs succeed without writing. No seed has this step: it breaks a promise on
// purpose, to show that the model notices.
func (s *simulation) lie(step) {
	s.up()
	s.node.disk.Inject(faultfs.Fault{Op: faultfs.OpContentSync, Path: root + "/commitlog/*", Lie: true})
}

var tierFaults = map[string]tiertest.Fault{
	"none": tiertest.None, "down": tiertest.Down, "hanging": tiertest.Hanging, "corrupt": tiertest.Corrupt, "lossy": tiertest.Lossy,
	"late": tiertest.Late,
}

func (s *simulation) failTier(st step) {
	s.tick()
	if s.tierFails {
		s.tierFailed = time.Now()
	}
	fault := tierFaults[st.text("fault")]
	s.node.objects.Set(fault)
	s.tierFails = fault != tiertest.None
	if s.tierFails && s.cluster != nil {
		s.cluster.seamless = false // see beginHandover
	}
	s.tick()
}

// completeLate lets the puts and deletions take effect that have failed with the fault "late".
func (s *simulation) completeLate(step) { s.node.objects.Complete() }

func (s *simulation) endProcess(st step) {
	s.up()
	s.down(ending(st.name()))
}

// arm makes the process end, as how says, after a number of further changes to the disk. With
// path, only the files whose paths contain that text count. With in, only the changes count that
// come from a function whose name contains that text.
func (s *simulation) arm(st step) {
	s.node.armed.Store(newTrap(st, ending(st.text("how"))))
	s.node.countdown.Store(int64(st.number("after")))
	s.tick()
}

// switchFeature changes one of the switches for the next start.
func (s *simulation) switchFeature(st step) {
	// Without its manifest, a tier that is switched off is abandoned.
	if st.text("what") == "tier" && !s.lostManifest.IsZero() && !s.uploaded.covers(s.lostManifest) {
		return
	}
	s.down(stopped)
	s.tick()
	s.node.set(st.text("what"), !s.node.isOn(st.text("what")))
}

const derivedNames = "queues index checkpoint state manifest light pop delays timers runs topics groups offsets"

// derived are the files that the broker can rebuild.
var derived = map[string][]string{
	"queues":     {"consumequeue", "consumequeue_kv/queues"},
	"index":      {"index"},
	"checkpoint": {"checkpoint"},
	"state":      {"peregrine.state"},
	"manifest":   {"peregrine.tier"},
	"light":      {"consumequeue_kv/light"},
	"pop":        {"config/popState.bin"},
	"delays":     {"config/delayOffset.json", "config/delayOffset.json.bak"},
	"timers":     {"peregrine.timers/state.json"},
	"runs":       nil, // see lose
	"topics":     {"config/topics.json", "config/topics.json.bak"},
	"groups":     {"config/subscriptionGroup.json", "config/subscriptionGroup.json.bak"},
	"offsets": {"config/consumerOffset.json", "config/consumerOffset.json.bak",
		"config/lmqConsumerOffset.json", "config/lmqConsumerOffset.json.bak"},
}

// lose removes one kind of derived file from the store of a stopped broker. With flip, it changes
// that bit of the file instead.
func (s *simulation) lose(st step) {
	s.down(stopped)
	if st.text("what") == "manifest" {
		// docs/reference/tiering.md: "If the disk limit has deleted it while the tier was failing,
		// the start is refused."
		behindGap := func(m *sent) bool { return m.missedTier != nil && !s.uploaded.covers(m.placed) }
		if !s.node.isOn("tier") || slices.ContainsFunc(s.messages, behindGap) {
			return
		}
		s.lostManifest = time.Now()
	}
	names := derived[st.text("what")]
	switch st.text("what") {
	case "runs", "topics", "groups", "offsets":
		// docs/reference/store-errors.md lets these lose what has left the log. While that is
		// whole, nothing is. But commits on a full disk reach only the file.
		wasFull := s.conditions().mayReject || !s.rejecting.IsZero()
		if !s.hasWholeLog() || (wasFull && st.text("what") == "offsets") {
			return
		}
	case "timers":
		for _, m := range s.messages {
			if m.pending != nil && m.pending.kind == timers {
				m.repeats = timerStateLost
			}
		}
	}
	if st.text("what") == "offsets" {
		s.mayRepeatUnlogged()
		s.forgetClaims()
	}
	if st.text("what") == "runs" {
		entries, _ := s.node.disk.ReadDir(path.Join(root, "peregrine.timers"))
		for _, e := range entries {
			if path.Ext(e.Name) == ".run" {
				names = append(names, path.Join("peregrine.timers", e.Name))
			}
		}
	}
	for _, name := range names {
		if st.has("flip") {
			s.flipBit(path.Join(root, name), st.number("flip"))
		} else {
			removeAll(s.node.disk, path.Join(root, name))
		}
	}
	s.damaged = true
	if st.text("what") == "light" {
		s.mayRestartLights()
	}
	if st.text("what") == "pop" {
		s.mayRepeatPops(popLogGap)
	}
}

// hasWholeLog reports whether the first file of the log is still there.
func (s *simulation) hasWholeLog() bool {
	for dir := range strings.SplitSeq(s.node.cfg.StorePathCommitLog, ",") {
		if _, err := s.node.disk.Stat(path.Join(dir, "00000000000000000000")); err == nil {
			return true
		}
	}
	return false
}

// flipBit changes one bit of a file, if that exists. bit is taken modulo its size.
func (s *simulation) flipBit(name string, bit int) {
	data, err := sysio.ReadFile(s.node.disk, name)
	if err != nil || len(data) == 0 {
		return
	}
	data[bit/8%len(data)] ^= 1 << (bit % 8)
	_ = sysio.AtomicWriteFile(s.node.disk, name, data, false) // a full disk keeps the file as it was
}

func removeAll(disk *faultfs.FS, name string) {
	entries, _ := disk.ReadDir(name)
	for _, e := range entries {
		removeAll(disk, path.Join(name, e.Name))
	}
	_ = disk.Remove(name) // it need not exist
	_ = disk.SyncDir(path.Dir(name))
}

// dump runs that command on the store of a stopped broker. A store that was never started has
// nothing to look at.
func (s *simulation) dump(args ...string) (code int, output string) {
	s.down(stopped)
	if _, err := s.node.disk.Stat(path.Join(root, "checkpoint")); err != nil {
		return exit.OK, ""
	}
	var stdout, stderr testutil.Log // written concurrently
	code = exit.Run(dump.CommandOn(s.node.disk), slices.Concat(args, s.node.settings), &stdout, &stderr)
	return code, stdout.String() + stderr.String()
}

// verify expects no finding, unless files were removed. A hole that a power cut has left counts as
// one once the state file no longer lists it.
func (s *simulation) verify(step) {
	code, output := s.dump("--verify")
	forgottenHole := s.trace.sawCorruption() && !strings.Contains(output, " 0 corrupt ranges")
	if code != exit.OK && !s.damaged && !forgottenHole {
		s.fail("finding", "dump --verify exits with %d:\n%s", code, output)
	}
}

func (s *simulation) repair(step) {
	code, output := s.dump("--repair", "--fill", "--yes")
	_, _ = s.trace.Write([]byte(output))
	s.mayRestartLights() // it may have discarded their database
	s.tick()
	if code != exit.OK && !s.conditions().rejectsSends() {
		s.fail("failed repair", "dump --repair exits with %d:\n%s", code, output)
	}
}

// restore loses the disk and restores it from the tier.
func (s *simulation) restore(step) {
	if !s.node.isOn("tier") || s.uploaded.before.IsZero() || !s.uploaded.covers(s.firstSend()) {
		return
	}
	s.down(killed)
	s.setDiskUsed(0)
	s.failTier(step{"tier", "fault=none"})
	s.node.replaceDisk()
	restored, err := tiered.Restore(context.Background(), tiered.Offline{FS: s.node.disk, Config: s.node.cfg, Objects: s.node.objects})
	if err != nil {
		s.fail("failed restore", "%v", err)
	}
	s.trace.printf("  %+v", restored)
	s.restored(int64(restored.End))
	s.verify(nil)
}

// firstSend returns when the first acknowledged message was sent, or the zero time.
func (o *model) firstSend() time.Time {
	for _, m := range o.messages {
		if m.doubt == nil && m.never == "" && m.missedTier == nil {
			return m.at
		}
	}
	return time.Time{}
}
