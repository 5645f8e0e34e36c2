package tiered

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/tiered/objstore"
)

var errNotRestored = errors.New("the tier holds messages that the store directory lacks; " +
	"run peregrine restore into an empty directory, or choose another prefix")

// Check returns the error that Open would return for a tier that is not the store's, so that a
// start can fail before it has changed anything.
func Check(fsys sysio.FS, c *config.Config) error {
	if c.Tier == "" {
		return CheckSwitchedOff(fsys, c.StorePathRootDir)
	}
	// If the state file cannot be read, Open deals with that later, so the error is ignored here.
	st, _ := readState(fsys, c.StorePathRootDir)
	if st != nil && st.Location == location(c) {
		// A broker must be able to start while its tier is down.
		return nil
	}

	b, err := openBucket(fsys, c, nil)
	if err != nil {
		return b.describe(err)
	}
	if err := CheckWritable(c); err != nil {
		return err
	}
	if _, _, err = b.verifyDirectory(context.Background(), fsys, st); err != nil {
		return b.describe(err)
	}
	return b.describe(b.probe(context.Background()))
}

// verifyDirectory checks that the tier can belong to the store in a directory that is not open. It
// reads the log from its files; see verifyOwner.
func (b *bucket) verifyDirectory(ctx context.Context, fsys sysio.FS, st *state) (*round, *history, error) {
	survey, refused := store.Inspect(fsys, b.cfg)
	return b.verifyOwner(ctx, st, survey.FileBytes, func(last *round) (bool, error) {
		if refused != nil {
			// The store itself cannot be opened, and will report why. Do not hide that reason
			// behind an error about the tier.
			return true, nil
		} else if survey.LogBytes == 0 {
			// An empty store on a used tier needs a restore.
			return false, nil
		}
		return last.Last.isIn(survey.ReadAt)
	})
}

// CheckWritable returns an error if the tier is a directory that cannot be written or created.
func CheckWritable(c *config.Config) error {
	if _, _, isBucket := c.TierBucket(); isBucket {
		return nil
	}

	// The first upload creates what is missing, so the nearest directory that exists decides.
	for dir := c.Tier; ; dir = filepath.Dir(dir) {
		if err := sysio.Writable(dir); err == nil {
			return nil
		} else if !errors.Is(err, fs.ErrNotExist) || dir == filepath.Dir(dir) {
			return fmt.Errorf("tier %s: %w; it must be a directory that this user can read and write", c.Tier, err)
		}
	}
}

// Probe returns an error if the tier is a bucket in which the broker cannot put or delete objects.
// The error matches objstore.ErrVersionKept if it can do both, but a deletion frees no space.
func Probe(ctx context.Context, fsys sysio.FS, c *config.Config) error {
	b, err := openBucket(fsys, c, nil)
	if err == nil {
		err = b.probe(ctx)
	}
	if err == nil && b.keepsVersions.Load() {
		err = objstore.ErrVersionKept
	}
	return b.describe(err)
}

// probe puts and deletes an object, because S3 has a separate permission for each kind of request.
// Call it only after a listing, since some services create a missing bucket for a put.
func (b *bucket) probe(ctx context.Context) error {
	const object = "probe/permissions"
	if _, _, isBucket := b.cfg.TierBucket(); !isBucket {
		return nil
	}
	if err := b.put(ctx, object, []byte("probe")); err != nil {
		return err
	}
	return b.delete(ctx, object)
}

// location identifies the configured tier.
func location(c *config.Config) string {
	if _, _, isBucket := c.TierBucket(); isBucket && c.TierEndpoint != "" {
		return c.Tier + " at " + c.TierEndpoint
	}
	return c.Tier
}

// bind ties the store to the configured tier. It creates the local state if the store has none, and
// accepts a tier whose location has changed. In both cases it first checks that the tier belongs to
// this store.
func (s *Service) bind() error {
	if s.st != nil && s.st.Location == location(s.Config) {
		return nil
	}

	last, h, err := s.verifyOwner(s.ctx, s.st, s.Store.SegmentBytes(), func(last *round) (bool, error) {
		own, err := s.hasRecord(last.Last)
		return own && last.To <= int64(s.Store.Wrote()), err
	})
	if err != nil {
		return err
	}

	// verifyOwner does not look for the last round in a replica's log, because a replica may simply
	// be behind. A replica that has no round in its manifest yet is compared here.
	if last != nil && s.Config.StartsAsSlave() && (s.st == nil || s.st.Round.Epoch == 0) {
		if err := s.verifyReplica(h, last); err != nil {
			return err
		}
	}

	// The checks have shown that a used tier is this store's or its group's. The store may then
	// continue it, although it has a new writer id.
	if s.st == nil {
		s.st = newState(newWriterID())
		s.st.Follower = h.last > 0
		s.st.Rebuilding = last != nil
		s.behind = last != nil && s.Store.MinPhy() == s.Store.Wrote()

		// If a full scan of the log or Apache RocketMQ has rebuilt the queues, a queue with no
		// record left in the log is missing. Its next offset must then be read from the tier.
		mayLackQueues := s.Config.StartsAsSlave() || s.Store.Recovery().HistoryUnknown()
		s.st.Joined = last != nil && mayLackQueues && s.Store.MinPhy() > 0
	}
	s.st.Location = location(s.Config)
	s.dirty = true
	return nil
}

// verifyReplica fails if the tier holds a different log than this replica does. The end of a
// replica's log may have diverged from the master's, or be behind it. So only the oldest upload
// (round) that ends within the replica's log is compared.
func (s *Service) verifyReplica(h *history, last *round) error {
	begin, end := int64(s.Store.MinPhy()), int64(s.Store.Wrote())
	if begin == end {
		// An empty log will be copied from the master.
		return nil
	}
	if last.To < begin {
		return fmt.Errorf("the tier ends at offset %d, before this replica's log, and may hold a different log; "+
			"start again when the master has uploaded further, or choose another prefix", last.To)
	}

	names, err := s.roundsAfter(s.ctx, h, stamp{})
	i := slices.IndexFunc(names, func(n name) bool { return n.To > begin })
	if err != nil || i < 0 || names[i].To > end {
		// Without a round that ends in the log, there is nothing to compare.
		return err
	}
	r, err := s.getRound(s.ctx, names[i])
	if err != nil {
		return err
	}
	if other, err := s.contradicts(r); err != nil || !other {
		return err
	}
	return errors.New("the tier holds another log than this replica; " +
		"choose the prefix that the other replicas of its broker name use, or start this replica with an empty directory")
}

// verifyOwner fails if the tier's content cannot belong to this store. Otherwise it returns the
// history of the tier's writers and its last upload (round), if any. st is the store's local state
// or nil, segmentBytes is the size of its log files or 0 if unknown, and inLog reports whether its
// log has the records of a round.
func (b *bucket) verifyOwner(
	ctx context.Context, st *state, segmentBytes int64, inLog func(*round) (bool, error),
) (last *round, h *history, err error) {
	if h, err = b.history(ctx); err != nil {
		return nil, nil, err
	}
	names, err := b.roundsAfter(ctx, h, stamp{})
	if len(names) > 0 && err == nil {
		last, err = b.getRound(ctx, names[len(names)-1])
	}

	switch {
	case err != nil, st != nil && st.Location == location(b.cfg):
	case st != nil && st.Round.Epoch > 0:
		// The tier's location has changed, and the store will keep its manifest. So the new
		// location must have the rounds that the manifest lists. A slave is held only to the epoch,
		// because it may know rounds that a later master has dropped.
		_, known := h.ends[st.Round.Epoch]
		lacksRounds := last == nil || last.To < st.Round.To
		if !known || (!st.Follower && lacksRounds) {
			err = fmt.Errorf("this location is not a complete copy of the store's tier, %s; change the setting back, copy all objects, "+
				"or remove the directory %s from the store to abandon that tier", st.Location, dirName)
		}
	case last == nil:
		// The tier has no messages, so any store may use it.
	case segmentBytes != 0 && h.owner.SegmentBytes != segmentBytes:
		// A restore divides all rounds into files of one size.
		err = fmt.Errorf("the tier was written with mappedFileSizeCommitLog=%d; configure that value", h.owner.SegmentBytes)
	case !b.cfg.StartsAsSlave():
		var own bool
		if own, err = inLog(last); err == nil && !own {
			err = errNotRestored
		}
	}
	return last, h, err
}

// isIn reports whether a log has the record. The zero recordID is in every log.
func (id recordID) isIn(readAt func([]byte, message.PhyOffset) (int, error)) (bool, error) {
	if id.Size == 0 {
		return true, nil
	}
	b := make([]byte, id.Size)
	n, err := readAt(b, message.PhyOffset(id.At))
	if errors.Is(err, store.ErrOutOfRange) {
		err = nil
	}
	return n == len(b) && checksum(b) == id.CRC, err
}
