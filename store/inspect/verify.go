package inspect

import (
	"sort"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/terminal"
	"peregrine/store/format"
)

// VerifyOptions holds the inputs and callbacks of Verify.
type VerifyOptions struct {
	// Refused is the reason from store.Check why the broker would not start, or "".
	Refused string
	// LastRun turns what a crash of peregrine or a full disk leaves into notes. If it is nil, only
	// undispatched records are notes, and all else that disagrees is a fault.
	LastRun *LastRun
	// Known lists the ranges that an earlier recovery found corrupt, in log order.
	Known    []format.CorruptRange
	Found    func(Finding)         // required; called for each finding
	Progress func(done, all int64) // bytes of the log, about once a second; may be nil
	Corrupt  func(Corruption)      // called for each corrupt range, in order; may be nil
	Queue    func(QueueEnd)        // called for each queue at the end; may be nil
}

// Report holds the totals of a verification.
type Report struct {
	Begin    message.PhyOffset `json:"begin"`    // of the log
	End      message.PhyOffset `json:"end"`      // of the last valid record that was checked
	Records  int64             `json:"records"`  // valid records
	Corrupt  int64             `json:"damaged"`  // corrupt records and ranges
	Units    int64             `json:"units"`    // units that match their records
	Kept     int64             `json:"kept"`     // pre-blank units
	Expired  int64             `json:"expired"`  // units and index items of expired records
	Items    int64             `json:"items"`    // index items that match their records
	Queues   int64             `json:"queues"`   // with units or records
	Findings int64             `json:"findings"` // at level Fault
	Notes    int64             `json:"notes"`
	Running  bool              `json:"running"` // a broker held the directory
	Gaps     bool              `json:"-"`       // the log has gaps, as that of DLedger does
}

// Clean reports whether no fault was found.
func (r *Report) Clean() bool { return r.Findings == 0 }

type verifier struct {
	d      *Directory
	o      VerifyOptions
	report Report

	log, peek *logReader
	units     *unitReader
	ext       *extReader
	queues    map[string]map[message.QueueID]*queueState
	listed    []*queueState // queues with a directory first
	index     *indexWalk

	unitsEnd     message.PhyOffset // end of the newest unit's record at the start, or -1
	end          message.PhyOffset // end of the last valid record so far
	suspects     []suspect         // invalid ranges since that record
	corrupt      []logRange        // confirmed ranges, sorted
	late         []lateRecord
	spans        int                        // in all queues
	headers      map[message.PhyOffset]bool // corrupt headers already reported
	clean        truncation                 // what Apache would do after a clean shutdown
	crash        truncation                 // and after a crash
	lastProgress time.Time

	lastStore message.Millis // of the last valid record, or 0
}

// suspect is an invalid range: corruption if a valid record follows, otherwise the torn tail.
type suspect struct {
	phy           message.PhyOffset
	bytes         int64
	reason        string
	apacheIgnores bool
	record        bool // it is one record with valid lengths
	view          message.View
}

// Verify cross-checks log, queues and index. Inconsistencies go to o.Found; the error is for I/O
// failures.
func (d *Directory) Verify(o VerifyOptions) (Report, error) {
	v := d.newVerifier(o)
	defer v.close()
	v.report.Running = d.Held
	if o.Refused != "" {
		v.found((&Finding{Level: Fault, Kind: KindRefused, Position: -1}).format("%s: %s", StartRefuses, terminal.Printable(o.Refused)))
	}
	for i := range d.Findings {
		v.found(&d.Findings[i])
	}
	err := v.run()
	return v.report, err
}

func (d *Directory) newVerifier(o VerifyOptions) *verifier {
	v := &verifier{d: d, o: o, log: d.newLogReader(scanBlockBytes), peek: d.newLogReader(peekBlockBytes), units: d.newUnitReader(),
		ext:    &extReader{d: d, blocks: map[string]*extBlock{}},
		queues: map[string]map[message.QueueID]*queueState{}, lastProgress: time.Now(), headers: map[message.PhyOffset]bool{}}
	v.index = newIndexWalk(v)
	return v
}

func (v *verifier) close() {
	v.log.Close()
	v.peek.Close()
	v.index.close()
}

func (v *verifier) run() error {
	for _, q := range v.d.Queues {
		leftOver, err := v.isLeftOver(q)
		if err != nil {
			return err
		}
		if leftOver {
			v.found((&Finding{Level: Note, Kind: KindRetention, File: q.Name, Position: -1}).format(
				"the topic of this queue was deleted%s", v.nextStart("removes the queue")))
			continue
		}
		v.addQueue(&queueState{dir: q, topic: q.Topic, id: q.ID, next: -1})
	}
	if err := v.findUnitsEnd(); err != nil {
		return err
	}
	v.report.Begin = v.d.MinPhy()
	v.clean = truncation{at: -1}
	v.crash = truncation{at: -1}
	var err error
	v.clean.from, v.crash.from, err = v.d.apacheScanStarts(v.peek, v.unitsEnd)
	if err != nil {
		return err
	}
	pos, err := v.walk()
	if err != nil {
		return err
	}
	if err := v.recheckLate(); err != nil {
		return err
	}
	v.report.End = v.end
	if !v.d.Held {
		if err := v.tail(pos); err != nil {
			return err
		}
	}
	v.lostLog()
	for _, q := range v.listed {
		if v.d.rocksQueues {
			break
		}
		if err := v.finishQueue(q); err != nil {
			return err
		}
		if v.o.Queue != nil {
			v.o.Queue(QueueEnd{q.topic, q.id, q.next, q.dir, &q.spans, q.shifted})
		}
	}
	if err := v.index.finish(); err != nil {
		return err
	}
	if err := v.compactionLogs(); err != nil {
		return err
	}
	v.finishCheckpoint()
	v.reportApacheLoss()
	return nil
}

// nextStart returns a clause that says what the next start does, or "" if the broker would not
// start.
func (v *verifier) nextStart(does string) string {
	if v.o.Refused != "" {
		return ""
	}
	return "; the next start " + does
}

func (v *verifier) found(f *Finding) {
	v.excuse(f)
	if f.Level == Fault {
		v.report.Findings++
	} else {
		v.report.Notes++
	}
	v.o.Found(*f)
}

// findUnitsEnd finds the newest unit of all queues.
func (v *verifier) findUnitsEnd() error {
	v.unitsEnd = -1
	for _, q := range v.d.Queues {
		u, err := v.lastUnit(q)
		if err != nil {
			return err
		}
		if u.Valid() {
			v.unitsEnd = max(v.unitsEnd, u.Phy+message.PhyOffset(u.Size))
		}
	}
	return v.d.refreshLog()
}

// lastUnit returns the last non-blank unit of a queue.
func (v *verifier) lastUnit(q *Queue) (Unit, error) {
	first, _ := q.bounds(v.d)
	end, err := v.units.end(q)
	for off := end - 1; off >= first && err == nil; off-- {
		var u Unit
		if u, err = v.units.at(q, off); err == nil && !u.IsPreBlank() {
			if u.Valid() {
				return u, nil
			}
			break
		}
	}
	return Unit{}, err
}

// walk scans the log and returns where it stopped.
func (v *verifier) walk() (message.PhyOffset, error) {
	pos := v.d.MinPhy()
	v.end = pos
	for len(v.d.Log) > 0 {
		if v.d.Held && pos >= v.unitsEnd {
			return pos, v.confirmSuspects()
		}
		v.progress(pos)
		status, err := v.log.read(pos)
		if err != nil {
			return pos, err
		}
		v.report.Gaps = v.report.Gaps || v.log.At != pos
		switch pos = v.log.At; status {
		case format.RecordValid:
			if len(v.suspects) > 0 {
				if err := v.confirmSuspects(); err != nil {
					return pos, err
				}
			}
			if err := v.validRecord(&v.log.View); err != nil {
				return pos, err
			}
			pos += message.PhyOffset(v.log.View.Size)
			v.end = pos
		case format.RecordBlank:
			pos = v.log.Segment().End
			if len(v.suspects) == 0 {
				v.end = pos
			}
		case format.RecordCorrupt:
			view := v.log.View
			view.Topic = append([]byte(nil), view.Topic...)
			view.Body = nil
			view.Properties = nil
			v.suspect(suspect{phy: pos, bytes: int64(view.Size), reason: v.log.Reason, apacheIgnores: v.log.ApacheIgnores,
				record: true, view: view})
			pos += message.PhyOffset(view.Size)
		case format.NoFile:
			if err := v.d.refreshLog(); err != nil {
				return pos, err
			}
			next := v.d.nextLogFile(pos)
			if next == nil {
				return pos, nil
			}
			if v.d.Held {
				v.found((&Finding{Level: Note, Kind: KindRetention, Position: int64(pos)}).format(
					"the file of this position was deleted meanwhile"))
			}
			pos = message.PhyOffset(next.Start)
		case format.RecordUnparsable:
			reason, apacheIgnores := v.log.Reason, v.log.ApacheIgnores
			next, ok, err := v.resume(pos)
			if err != nil || !ok {
				return pos, err
			}
			v.suspect(suspect{phy: pos, bytes: int64(next - pos), reason: reason, apacheIgnores: apacheIgnores})
			pos = next
		}
	}
	return pos, nil
}

func (v *verifier) suspect(s suspect) {
	// At the limit, extend the last suspect range instead of adding another.
	if len(v.suspects) == suspectsMax {
		last := &v.suspects[suspectsMax-1]
		last.record = false
		last.bytes = int64(s.phy-last.phy) + s.bytes
		return
	}
	v.suspects = append(v.suspects, s)
}

// confirmSuspects reports the suspects as corruption in the middle of the log.
func (v *verifier) confirmSuspects() error {
	for i := range v.suspects {
		s := &v.suspects[i]
		v.report.Corrupt++
		v.addCorruptRange(s)
		v.notifyCorrupt(s)
		f := v.d.locate(&Finding{Level: Fault, Kind: KindLogCorrupt, Count: s.bytes}, s.phy)
		if s.record {
			f.Kind = KindRecord
			f.setMessage(string(s.view.Topic), s.view.QueueID, s.view.QueueOffset)
		}
		f.format("%d bytes skipped: %s", s.bytes, s.reason)
		if s.apacheIgnores {
			f.Apache = "Apache RocketMQ does not detect this"
		} else {
			v.clean.observe(s.phy, s.reason)
			v.crash.observe(s.phy, s.reason)
			switch {
			case s.phy >= v.clean.from:
				f.Apache = "Apache RocketMQ truncates the log here on any start"
			case s.phy >= v.crash.from:
				f.Apache = "Apache RocketMQ truncates the log here after a crash; after a clean shutdown it serves the record as is"
			default:
				f.Apache = "Apache RocketMQ does not scan this far back and serves the record as is"
			}
		}
		v.found(f)
		if s.record {
			if err := v.claim(&s.view, true); err != nil {
				return err
			}
			if err := v.index.skip(s.phy); err != nil {
				return err
			}
		}
	}
	v.suspects = v.suspects[:0]
	return nil
}

type logRange struct{ from, end message.PhyOffset }

// addCorruptRange remembers s. At the limit it extends the last range instead.
func (v *verifier) addCorruptRange(s *suspect) {
	end := s.phy + message.PhyOffset(s.bytes)
	if len(v.corrupt) == corruptRangesMax {
		v.corrupt[corruptRangesMax-1].end = end
		return
	}
	v.corrupt = append(v.corrupt, logRange{s.phy, end})
}

// inCorruptRange reports whether phy is in a corrupt range found so far.
func (v *verifier) inCorruptRange(phy message.PhyOffset) bool {
	i := sort.Search(len(v.corrupt), func(i int) bool { return v.corrupt[i].end > phy })
	return i < len(v.corrupt) && phy >= v.corrupt[i].from
}

func (v *verifier) validRecord(view *message.View) error {
	v.report.Records++
	v.lastStore = view.StoreTimestamp
	if v.clean.at >= 0 {
		v.clean.lost++
	}
	if v.crash.at >= 0 {
		v.crash.lost++
	}
	if _, known := format.CorruptHeaderOf(v.o.Known, view); known {
		v.reportCorruptHeader(view, nil, 0)
		return v.index.skip(view.PhyOffset)
	}
	if err := v.claim(view, false); err != nil {
		return err
	}
	return v.index.record(view)
}

func (v *verifier) progress(pos message.PhyOffset) {
	if v.o.Progress == nil || v.report.Records&0x3FF != 0 {
		return
	}
	if now := time.Now(); now.Sub(v.lastProgress) >= progressInterval {
		v.lastProgress = now
		v.o.Progress(int64(pos-v.d.MinPhy()), int64(len(v.d.Log))*v.d.SegmentBytes)
	}
}

// tail reports data after the last valid record of a stopped broker.
func (v *verifier) tail(pos message.PhyOffset) error {
	outcome := v.nextStart("truncates it")
	for i := range v.suspects {
		s := &v.suspects[i]
		f := v.d.locate(&Finding{Level: Fault, Kind: KindLogTail, Count: s.bytes}, s.phy)
		if s.record {
			f.setMessage(string(s.view.Topic), s.view.QueueID, s.view.QueueOffset)
		}
		f.format("%d bytes with no valid record after them: %s%s", s.bytes, s.reason, outcome)
		if s.apacheIgnores {
			f.Apache = "Apache RocketMQ serves it"
		}
		v.found(f)
	}
	status, err := v.peek.read(pos)
	if err != nil || status == format.NoFile {
		return err
	}
	if status == format.RecordUnparsable && !v.peek.Empty {
		f := v.d.locate(&Finding{Level: Fault, Kind: KindLogTail}, pos).format("after the last record: %s%s", v.peek.Reason, outcome)
		if v.peek.Stale {
			f.Apache = "Apache RocketMQ treats it as part of the log"
		}
		v.found(f)
	} else if at, end, err := v.d.DataAfter(pos); err != nil {
		return err
	} else if at < end {
		v.found(v.d.locate(&Finding{Level: Fault, Kind: KindLogTail}, at).format("data after the end of the log at %d%s", pos, outcome))
	}
	for f := v.d.nextLogFile(pos); f != nil; f = v.d.nextLogFile(message.PhyOffset(f.Start)) {
		if status, err = v.peek.read(message.PhyOffset(f.Start)); err != nil {
			return err
		}
		if status != format.NoFile && !v.peek.Empty {
			v.found(v.d.locate(&Finding{Level: Fault, Kind: KindLogTail}, message.PhyOffset(f.Start)).format(
				"non-empty file after the end of the log at %d: %s", pos, v.peek.Reason))
		}
	}
	return nil
}

// lostLog reports queues that point into an empty log.
func (v *verifier) lostLog() {
	hasRecords := v.report.Records > 0 || v.report.Corrupt > 0 || len(v.suspects) > 0
	if v.d.Held || hasRecords || v.unitsEnd <= v.report.Begin {
		return
	}
	f := &Finding{Level: Fault, Kind: KindLogFile, File: v.d.relative(v.d.opts.LogDir), Position: int64(v.report.Begin)}
	f.Apache = "Apache RocketMQ deletes or empties all queues on start"
	// A power cut can keep units and lose all their records, as before the first sync of the log.
	f.incomplete = len(v.d.Log) > 0 && (v.unsynced(f.Position) || v.d.Checkpoint.NothingSynced())
	v.found(f.format("the log is empty but queues point to records up to %d: restore its files; "+
		"the broker only starts if nothing was ever synced", v.unitsEnd))
}

func (v *verifier) finishCheckpoint() {
	cp := &v.d.Checkpoint
	if !v.d.Held && cp.LogicsPhysicalOffset > v.end {
		v.found((&Finding{Level: Fault, Kind: KindCheckpoint, File: "checkpoint", At: 40, Position: int64(cp.LogicsPhysicalOffset)}).format(
			"logicsPhysicalOffset is past the end of the log at %d", v.end))
	}
}

// reportApacheLoss reports the records that Apache RocketMQ would lose by opening the directory.
func (v *verifier) reportApacheLoss() {
	if v.report.Gaps {
		v.found((&Finding{Level: Note, Kind: KindApache, Position: -1}).format("the log has DLedger entries; once peregrine has " +
			"run on it, Apache RocketMQ must not open it until they have expired"))
		return
	}
	for i, c := range []*truncation{&v.clean, &v.crash} {
		if c.at < 0 || c.lost == 0 {
			continue
		}
		f := v.d.locate(&Finding{Level: Note, Kind: KindApache, Count: c.lost}, c.at)
		start := "a clean shutdown (no abort file)"
		if i == 1 {
			start = "a crash (abort file present)"
		}
		if v.d.Abort == (i == 1) {
			start += ", as is the case here"
			f.Level = Fault
		}
		v.found(f.format("after %s, Apache RocketMQ scans from %d and truncates the log at %d (%s): %d valid records after it are lost",
			start, c.from, c.at, c.why, c.lost))
	}
}
