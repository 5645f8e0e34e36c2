package backup

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

const (
	// An event loop of the broker writes each response at once, and its other clients wait
	// meanwhile. So under a rate limit, the requests are many and small. With its header, a
	// response of either limit still fits into one of the broker's pooled buffers.
	requestsPerSecond = 600
	blockBytesMin     = 32<<10 - sysio.PageSize
	blockBytesMax     = 1<<20 - sysio.PageSize
	// requestsMax bounds the requests that are under way.
	requestsMax = 4
	// pollInterval is the pause while a replica catches up or prepares its snapshot.
	pollInterval = 20 * time.Millisecond
)

// sourceError is a failure of a replica, which another replica may not have.
type sourceError struct{ error }

func (e sourceError) Unwrap() error { return e.error }

var errExpired = errors.New("retention has deleted messages before they were copied; repeat the backup, with a higher --rate")

// transfer is the part of a run that reads from one replica.
type transfer struct {
	*saver
	ctx    context.Context
	source Replica
	// takesCorrupt is set for the last replica. Before it, the next replica may have the records.
	takesCorrupt bool
	instance     string          // of the source; see wire.ReadLogResponseHeader
	matching     map[int64]piece // by Start: the pieces that are known to be in the source's log
}

func (t *transfer) failure(format string, args ...any) error {
	return sourceError{fmt.Errorf("%s %s", t.source, fmt.Sprintf(format, args...))}
}

func (t *transfer) run() (g Generation, log []piece, _ error) {
	extent, err := t.awaitTail()
	if err == nil {
		err = t.continueBranch(extent)
	}
	for start := t.segmentOf(extent.End); err == nil && start >= extent.First; start -= extent.SegmentBytes {
		_, err = t.copyLog(start, min(start+extent.SegmentBytes, extent.End))
	}
	if err != nil && !errors.Is(err, errExpired) {
		return g, nil, err
	}

	g = Generation{Time: time.Now().UTC(), History: extent.History, HasTier: extent.HasTier, Settings: t.Settings}
	g.Snapshot = fmt.Sprint(snapshotPrefix, g.Time.UnixNano())
	// The start of the log is read before the snapshot. A message that retention deletes after this
	// may still be pending in the snapshot.
	extent, _, err = t.readLog(t.ctx, 0, 0)
	if err != nil {
		return g, nil, err
	}
	g.First = extent.First
	if err := t.copySnapshot(&g); err != nil {
		return g, nil, err
	}
	// This fails if the source has reopened its store, so that the snapshot may be of another log.
	if _, _, err := t.readLog(t.ctx, 0, 0); err != nil {
		return g, nil, err
	}
	log, err = t.copyLog(g.First, g.End)
	if len(log) > 0 {
		g.Newest = log[len(log)-1].Newest
	}
	return g, log, err
}

// continueBranch compares the last piece of the newest branch with the source. If the source has
// it, the source has all earlier pieces too, and can replace those that are damaged.
func (t *transfer) continueBranch(extent Extent) error {
	b := t.previous.newest()
	if b == nil || b.SegmentBytes != extent.SegmentBytes || b.newest().End > extent.End {
		return nil
	}
	pieces := b.between(extent.First, extent.End)
	for i := len(pieces) - 1; i >= 0; i-- {
		p, isLast := pieces[i], i == len(pieces)-1
		problem := t.damaged[p.name()]
		if problem != nil {
			again, err := t.download(p.Start, p.End)
			if err != nil || (isLast && again.CRC != p.CRC) {
				return err
			}
			t.Warn(fmt.Errorf("%w; it has been copied again", problem))
			if again.CRC == p.CRC {
				delete(t.damaged, p.name())
			}
			pieces[i] = again
		} else if isLast {
			if isSame, err := t.sourceHas(p); !isSame || err != nil {
				return err
			}
		}
		t.matching[p.Start] = pieces[i]
	}
	return nil
}

// readLog is Replica.ReadLog, but fails if the log may not be the same as in earlier responses.
func (t *transfer) readLog(ctx context.Context, offset int64, n int) (Extent, []byte, error) {
	extent, data, err := t.source.ReadLog(ctx, offset, n)
	if t.instance == "" { // the first call is not concurrent
		t.instance = extent.Instance
	}
	switch {
	case err != nil:
		err = sourceError{err}
	case extent.Instance != t.instance:
		err = t.failure("has restarted or lost its role during the backup; repeat the backup to continue")
	case extent.History != t.master.History || extent.SegmentBytes != t.master.SegmentBytes:
		err = t.failure("does not have the state of its master yet")
	case n > 0 && len(data) == 0 && offset < extent.First:
		err = sourceError{fmt.Errorf("%s: %w", t.source, errExpired)}
	}
	return extent, data, err
}

// awaitTail waits until the source has all that the master had at the start of the run.
func (t *transfer) awaitTail() (Extent, error) {
	for deadline := time.Now().Add(t.Wait); ; {
		extent, data, err := t.readLog(t.ctx, t.tailAt, len(t.tail))
		switch {
		case err != nil:
			return extent, err
		case !extent.IsMaster && extent.First > t.master.First:
			return extent, t.failure("lacks the oldest messages of its master")
		case bytes.Equal(data, t.tail):
			return extent, nil
		case time.Now().After(deadline) || !loop.Sleep(t.ctx, pollInterval):
			return extent, t.failure("lacks the newest messages that the master had when the backup began")
		}
	}
}

// pace waits until Rate admits another n bytes.
func (t *transfer) pace(ctx context.Context, n int) {
	if t.Rate == 0 {
		return
	}
	// A sleep ends late, and that delay is made up for. A longer pause is not, or a burst would
	// follow it.
	if earliest := time.Now().Add(-pollInterval); t.due.Before(earliest) {
		t.due = earliest
	}
	t.due = t.due.Add(time.Duration(n) * time.Second / time.Duration(t.Rate))
	loop.Sleep(ctx, time.Until(t.due))
}

// copyLog returns the pieces from start to end, and copies those that the directory lacks.
func (t *transfer) copyLog(start, end int64) (pieces []piece, _ error) {
	for start < end {
		p, found, err := t.findPiece(start, end)
		if err == nil && !found {
			p, err = t.download(start, min(end, t.segmentOf(start)+t.master.SegmentBytes))
		}
		if err != nil {
			return nil, err
		}
		if !found {
			t.pieces[start] = append(t.pieces[start], p)
			delete(t.damaged, p.name())
		}
		t.matching[start] = p
		pieces = append(pieces, p)
		start = p.End
	}
	return pieces, nil
}

// findPiece returns a piece of the directory that continues the source's log at start.
func (t *transfer) findPiece(start, end int64) (_ piece, found bool, _ error) {
	if p, ok := t.matching[start]; ok {
		return p, true, nil
	}
	for _, p := range t.pieces[start] {
		if p.End > end || (p.Modified == 0 && !t.isIntact(&p)) || (len(p.Corrupt) > 0 && !t.takesCorrupt) {
			continue
		}
		if ok, err := t.sourceHas(p); ok || err != nil {
			return p, ok, err
		}
	}
	return piece{}, false, nil
}

// sourceHas reports whether the source's log ends like a piece. A record's header has its offset,
// times and hosts, and the CRC of its body, so two logs with the same header are the same up to the
// end of that record. An end-of-file mark after the record is compared too, because a failover may
// have put a small record in its place.
func (t *transfer) sourceHas(p piece) (bool, error) {
	at := p.Last
	for _, n := range []int64{message.RecordBytesMin, message.BlankBytes} {
		own := make([]byte, min(n, p.End-at))
		if _, err := sysio.ReadFileAt(t.FS, t.dir.file(p.name()), own, at-p.Start); err != nil {
			return false, err
		}
		_, theirs, err := t.readLog(t.ctx, at, len(own))
		if err != nil || !bytes.Equal(own, theirs) {
			return false, err
		}
		if at += int64(binary.BigEndian.Uint32(own)); at > p.End-message.BlankBytes {
			break
		}
	}
	return true, nil
}

// isIntact verifies a piece that an interrupted run has written.
func (t *transfer) isIntact(p *piece) bool {
	// A piece with corrupt records may be from a log that has since been cut in the middle of it.
	return t.dir.copyPiece(io.Discard, *p) == nil && t.dir.verifyRecords(p) == nil && len(p.Corrupt) == 0
}

// download copies a new piece, and verifies what it has written.
func (t *transfer) download(start, end int64) (piece, error) {
	p := piece{Start: start, End: end}
	// The name has the CRC, which is known only at the end.
	unnamed := t.dir.file(piecePrefix + "new")
	err := sysio.Replace(t.FS, unnamed, fileMode, func(file sysio.File) error { return t.receive(file, &p) })
	if err == nil {
		err = t.FS.Rename(unnamed, t.dir.file(p.name()))
	}
	if err != nil {
		return p, err
	}
	if err := t.dir.verifyRecords(&p); err != nil || len(p.Corrupt) == 0 || t.takesCorrupt {
		return p, err
	}
	return p, t.failure("has a corrupt log: %v; see docs/runbooks/corrupt-records.md", p.Corrupt[0])
}

// receive writes the bytes of p to file and sets their CRC. Several requests are under way while it
// writes, so that a distant broker is copied as fast as a near one.
func (t *transfer) receive(file sysio.File, p *piece) error {
	size := int64(blockBytesMax)
	if t.Rate > 0 {
		size = min(max(t.Rate/requestsPerSecond, blockBytesMin), blockBytesMax)
	}
	responses := make(chan chan []byte, requestsMax) // in the order of the log
	group, ctx := errgroup.WithContext(t.ctx)
	group.Go(func() error {
		defer close(responses)
		for at := p.Start; at < p.End; at += size {
			response, n := make(chan []byte, 1), int(min(size, p.End-at))
			select {
			case responses <- response:
			case <-ctx.Done():
				return ctx.Err()
			}
			group.Go(func() error {
				defer close(response)
				_, data, err := t.readLog(ctx, at, n)
				if err == nil && len(data) != n {
					return t.failure("has sent %d bytes instead of %d for offset %d of its log", len(data), n, at)
				}
				response <- data
				return err
			})
			t.pace(ctx, n)
		}
		return nil
	})
	group.Go(func() error {
		var at int64
		for response := range responses {
			data := <-response
			if len(data) == 0 {
				return nil // the request reports its error
			}
			if _, err := file.WriteAt(data, at); err != nil {
				return err
			}
			// The disk works meanwhile, which shortens the sync. That sync reports any failure.
			_ = sysio.StartWriteback(file, at, int64(len(data)))
			p.CRC = crc32.Update(p.CRC, castagnoli, data)
			at += int64(len(data))
			t.copied += int64(len(data))
			t.Progress(t.copied, max(t.total, t.copied+1))
		}
		return nil
	})
	return group.Wait()
}
