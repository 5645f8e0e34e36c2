package broker

import (
	"peregrine/broker/statelog"
	"peregrine/internal/message"
)

// progress passes on to the slaves, as records of the state log, how far a master's delay levels or
// timers have got. A slave that lacks a record only has more of the log to scan when it is
// promoted, and keeps the delivered messages for longer. So a broker without slaves appends none,
// except for the delay levels of one with a tier; see recoverDelays.
type progress struct {
	b       *Broker
	table   statelog.TableID
	changes func() (uint64, bool)
	body    func() []byte
	mirror  func(body []byte, end message.PhyOffset) error

	// The state log's lock guards these.
	logged  progressKey
	repeats int
}

// progressKey changes whenever the slaves need a new record.
type progressKey struct {
	changes  uint64
	distance message.PhyOffset // the end of the log, in units of the longest scan
	file     message.PhyOffset // the number of the last log file, from 1, if each needs a record
	// connections has the addresses of the slaves. One that restarts ignores the records that it
	// replays, because its own files may be newer.
	connections string
}

// progressRepeats is the number of records after the one for a change. A timer checkpoint covers
// only the times before it was made, and the slave needs two of them; see timer's advanceMark.
const progressRepeats = 2

func (b *Broker) registerProgress() {
	for _, p := range []*progress{
		{b: b, table: statelog.Timers, changes: b.timers.Progress, body: b.timers.CheckpointBody, mirror: b.timers.Mirror},
	} {
		b.state.Register(p.table, statelog.Table{Apply: p.apply, Collect: p.collect})
	}
}

func (p *progress) collect(write func([]statelog.Entry) error) error {
	changes, ok := p.changes()
	key := progressKey{changes: changes, distance: p.b.store.Wrote() / statelog.ReadBytesMax}
	if master := p.b.role.Status().Master; master != nil {
		for _, slave := range master.Slaves {
			key.connections += slave.Addr + " "
		}
	}
	if key.connections == "" {
		key = progressKey{file: key.file}
		p.repeats = 0
	}
	if !ok || key == (progressKey{}) || key == p.logged && p.repeats == 0 {
		return nil
	}
	if err := write([]statelog.Entry{{Table: p.table, Value: p.body()}}); err != nil {
		return err
	}
	p.repeats--
	if key != p.logged {
		p.logged = key
		p.repeats = progressRepeats
	}
	return nil
}

func (p *progress) apply(entries []statelog.Entry, end message.PhyOffset) error {
	if !p.b.role.following.Load() {
		return nil
	}
	if err := p.mirror(entries[len(entries)-1].Value, end); err != nil {
		p.b.logger.Warn("taking over the master's progress failed", "table", p.table.String(), "err", err)
	}
	return nil
}
