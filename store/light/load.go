package light

import (
	"fmt"
	"hash/crc32"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/kv"
)

// load reads the queues and makes them agree with the log. It can be interrupted and repeated,
// because the position is lowered first, and whatever lies after the position is removed.
func (s *Service) load(db kv.DB) error {
	s.db = db
	s.queues = newTable()
	s.follower = follower{}
	began := time.Now()
	saved, found, err := readPosition(db)
	if err == nil && !found {
		err = s.importApache()
	}
	if err == nil {
		s.position, err = s.lastAgreement(saved)
	}
	if err != nil {
		return err
	}
	s.read = s.applied
	s.at = max(s.applied.end, s.o.Store.MinPhy())
	s.trail = s.applied.end
	s.durable.Store(int64(s.applied.end)) // so that retention can free a disk that is too full for a flush
	if s.position != saved || !found {
		shortenTrail := func(b kv.Batch) error { b.DeleteRange(trailKey(s.applied.end+1), trailEnd); return nil }
		if err := s.write(s.position, shortenTrail); err != nil {
			return err
		}
	}
	var ahead []string
	if err := eachHead(db, "", func(name []byte, h head) bool {
		if s.queues.setHead(idOf(name), h); !h.empty() && h.last >= s.at {
			ahead = append(ahead, string(name))
		}
		return true
	}); err != nil {
		return err
	}
	for queues := range slices.Chunk(ahead, headsPerStep) {
		if err := s.write(s.position, func(b kv.Batch) error { return s.rollBack(b, queues) }); err != nil {
			return err
		}
	}
	behind := int64(s.o.Store.Confirmed() - s.at)
	if behind > trailBytesMax {
		s.o.Logger.Info("reading the log for light message queues", "from", int64(s.at), "bytes", behind)
	}
	if err := s.CatchUp(); err != nil {
		return err
	}
	s.reached.Store(int64(s.at))
	s.o.Logger.Info("light message queues loaded", "queues", s.queues.len(), "rolledBack", len(ahead), "took", time.Since(began))
	return nil
}

// lastAgreement returns the newest position, up to saved, that the log still has. A power loss or
// a slave's truncation may have shortened it, and it may have grown again with enableLmq off.
func (s *Service) lastAgreement(saved position) (position, error) {
	if ok, err := s.logHas(saved.deletion); !ok {
		return position{}, err // the deleted units may be anywhere
	}
	if ok, err := s.logHas(saved.applied); ok || err != nil {
		return saved, err
	}
	var trail []mark
	if err := scan(s.db, trailKey(0), trailEnd, markBytes, func(_, value []byte) bool {
		trail = append(trail, decodeMark(value))
		return true
	}); err != nil {
		return position{}, err
	}
	for _, m := range slices.Backward(trail) {
		if ok, err := s.logHas(m); ok || err != nil {
			return position{m, saved.deletion}, err
		}
	}
	return position{deletion: saved.deletion}, nil
}

func (s *Service) logHas(m mark) (bool, error) {
	if m.end > s.o.Store.Confirmed() || m.end <= s.o.Store.MinPhy() {
		return m.end <= s.o.Store.Confirmed(), nil
	}
	var sample [sampleBytes]byte
	n, err := s.o.Store.ReadAt(sample[:], m.phy)
	return err == nil && crc32.ChecksumIEEE(sample[:n]) == m.sum, err
}

// rollBack removes the units from s.at on.
func (s *Service) rollBack(b kv.Batch, names []string) error {
	for _, name := range names {
		h := s.queues.headOf(idOf(name))
		end, _, err := split(s.db, name, h, s.at)
		if err != nil {
			return err
		}
		deleteUnits(b, name, end, h.max)
		h.max, h.last = end, s.at-1
		h.put(b, name)
		s.queues.setHead(idOf(name), h)
	}
	return nil
}

// importApache takes from Apache RocketMQ's files what the log no longer has: how many messages of
// each queue have expired.
func (s *Service) importApache() error {
	fsys, minPhy := s.o.FS, s.o.Store.MinPhy()
	if minPhy == 0 {
		return nil
	}
	root := filepath.Join(s.o.Config.StorePathRootDir, format.ApacheLightDirName)
	queues, err := base.ReadDirIfExists(fsys, root)
	for _, e := range queues {
		if err != nil || !e.Dir || !message.IsLightName(e.Name) {
			continue
		}
		var expired message.QueueOffset
		if expired, err = s.countExpired(filepath.Join(root, e.Name, "0"), minPhy); err == nil {
			err = s.db.Write(func(b kv.Batch) error { head{min: expired, max: expired}.put(b, e.Name); return nil })
		}
	}
	if err != nil {
		return fmt.Errorf("read %s: %w", root, err)
	}
	return nil
}

func (s *Service) countExpired(dir string, minPhy message.PhyOffset) (n message.QueueOffset, _ error) {
	files, err := base.ReadDirIfExists(s.o.FS, dir)
	for _, f := range files {
		if start, ok := format.ParseFileName(f.Name); ok && err == nil && f.Size >= format.UnitBytes {
			err = base.EachWritten(s.o.FS, filepath.Join(dir, f.Name), 0, f.Size, format.UnitBytes, func(at int64, b []byte) {
				if u := format.DecodeUnit(b); u.Valid() && !u.IsPreBlank() && u.Phy < minPhy {
					n = message.QueueOffset((start+at)/format.UnitBytes + 1)
				}
			})
		}
	}
	return n, err
}
