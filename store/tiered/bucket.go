package tiered

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/config"
	"peregrine/internal/dataformat"
	"peregrine/internal/sysio"
	"peregrine/store/tiered/objstore"
)

// Requests are the kinds of requests, in the order of Stats.Requests.
var Requests = [...]string{"put", "get", "list", "delete"}

const (
	opPut = iota
	opGet
	opList
	opDelete
)

// bucket adds deadlines, counters and the formats to an object store.
type bucket struct {
	objects             objstore.Store
	cfg                 *config.Config
	requests, failures  [len(Requests)]atomic.Int64 // for Stats, by kind
	sent, received      atomic.Int64                // bytes, for Stats
	keepsVersions       atomic.Bool                 // a deletion has met objstore.ErrVersionKept
	hasWarnedOfVersions atomic.Bool
}

// openBucket wraps objects. If objects is nil, it opens the object store that c names.
func openBucket(fsys sysio.FS, c *config.Config, objects objstore.Store) (_ *bucket, err error) {
	if objects == nil {
		objects, err = objstore.Open(fsys, c)
	}
	return &bucket{objects: objects, cfg: c}, err
}

// describe names the tier in an error.
func (b *bucket) describe(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("tier %s: %w", b.cfg.Tier, err)
}

func (b *bucket) call(ctx context.Context, op int, what string, timeout time.Duration, do func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	b.requests[op].Add(1)
	err := do(limited)
	if err == nil {
		return nil
	}

	// A request that the caller has canceled, as at a shutdown, says nothing about the tier.
	if !errors.Is(ctx.Err(), context.Canceled) {
		b.failures[op].Add(1)
	}
	return fmt.Errorf("%s %s: %w", Requests[op], what, err)
}

func (b *bucket) put(ctx context.Context, object string, data []byte) error {
	err := b.call(ctx, opPut, object, transferTimeout, func(ctx context.Context) error { return b.objects.Put(ctx, object, data) })
	if err == nil {
		b.sent.Add(int64(len(data)))
	}
	return err
}

// getAtMost returns a range, or less at the end of the object.
func (b *bucket) getAtMost(ctx context.Context, object string, offset, n int64) (data []byte, err error) {
	err = b.call(ctx, opGet, object, transferTimeout, func(ctx context.Context) (err error) {
		data, err = b.objects.Get(ctx, object, offset, n)
		return err
	})
	b.received.Add(int64(len(data)))
	return data, err
}

func (b *bucket) get(ctx context.Context, object string, offset, n int64) ([]byte, error) {
	data, err := b.getAtMost(ctx, object, offset, n)

	// Callers slice the result by offsets from the commit.
	if err == nil && int64(len(data)) != n {
		err = fmt.Errorf("%s: %w: the object in tiered storage is too short", object, ErrCorrupt)
	}
	return data, err
}

func (b *bucket) getDocument(ctx context.Context, object string, d document) error {
	frame, err := b.getAtMost(ctx, object, 0, documentBytesMax)
	if err != nil {
		return err
	}
	if err := decodeDocument(frame, d); err != nil {
		return fmt.Errorf("%s: %w", object, err)
	}
	return nil
}

func (b *bucket) delete(ctx context.Context, object string) error {
	return b.call(ctx, opDelete, object, listTimeout, func(ctx context.Context) error {
		err := b.objects.Delete(ctx, object)
		if errors.Is(err, objstore.ErrVersionKept) {
			b.keepsVersions.Store(true)
			return nil
		}
		return err
	})
}

// isOlderThan reports whether a listed object still exists and has reached an age.
func (b *bucket) isOlderThan(ctx context.Context, o objstore.Object, age time.Duration) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	modified, err := o.Modified(ctx)
	return err == nil && time.Since(modified) >= age, sysio.IgnoreMissing(err)
}

// each calls visit for the objects of a kind, in the order of their names, beginning with the stamp
// from. It ignores objects whose names peregrine cannot have written.
func (b *bucket) each(ctx context.Context, kind string, from stamp, visit func(o objstore.Object, n name, temporary bool) error) error {
	// Stamps have a fixed width, so this sorts right before the names of the stamp from.
	after := fmt.Sprintf("%s/%016d-%012d", kind, from.Epoch, from.Seq)
	for more := true; more; {
		var page []objstore.Object
		err := b.call(ctx, opList, kind, listTimeout, func(ctx context.Context) (err error) {
			page, more, err = b.objects.List(ctx, kind, after)
			return err
		})
		for i := 0; i < len(page) && err == nil; i++ {
			if n, temporary, ok := parseName(page[i].Name); ok {
				err = visit(page[i], n, temporary)
			}
			after = page[i].Name
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (b *bucket) names(ctx context.Context, kind string, from stamp) (names []name, err error) {
	err = b.each(ctx, kind, from, func(_ objstore.Object, n name, temporary bool) error {
		if !temporary {
			names = append(names, n)
		}
		return nil
	})
	return names, err
}

// history is the succession of the tier's writers, each of which has claimed the tier with an
// epoch. Each epoch names the last upload (round) of its predecessor that counts, so that whatever
// a replaced writer still uploads is ignored.
type history struct {
	last  int64 // 0 if the tier is empty
	owner epoch
	ends  map[int64]int64 // the highest Seq that counts, by epoch
	// claimed is false while no writer has completed a claim. The tier then has at most fences, the
	// first of the two objects that bucket.claim puts.
	claimed bool
}

func (h *history) counts(s stamp) bool {
	end, ok := h.ends[s.Epoch]
	return ok && s.Seq <= end
}

// history reads which writers have claimed the tier, and which of their uploads count. It fails if
// the tier belongs to another broker or has another format version.
func (b *bucket) history(ctx context.Context) (*history, error) {
	names, err := b.names(ctx, kindEpoch, stamp{})
	h := &history{ends: map[int64]int64{}}
	if len(names) == 0 || err != nil {
		return h, err
	}
	last := names[len(names)-1]
	h.last = last.Epoch
	h.ends[last.Epoch] = allRounds
	h.claimed = slices.ContainsFunc(names, func(n name) bool { return n.To != allRounds })

	// Follow the chain back from the newest epoch. Each epoch names its predecessor in From, and
	// the predecessor's last round that counts in To. An epoch that no successor names is not
	// reached, so none of its rounds count.
	for _, n := range slices.Backward(names) {
		if _, inChain := h.ends[n.Epoch]; inChain && n.From < n.Epoch {
			h.ends[n.From] = n.To
		}
	}

	switch err := b.getDocument(ctx, last.in(kindEpoch), &h.owner); {
	case err != nil:
		return nil, err
	case h.owner.Version != formatVersion:
		return nil, dataformat.Unknown("the tier", h.owner.Version, formatVersion)
	case b.cfg.BrokerName != "" && (h.owner.Cluster != b.cfg.BrokerClusterName || h.owner.Broker != b.cfg.BrokerName):
		return nil, fmt.Errorf("the tier belongs to broker %s of cluster %s, not to %s of %s; give each broker a prefix of its own",
			h.owner.Broker, h.owner.Cluster, b.cfg.BrokerName, b.cfg.BrokerClusterName)
	}
	return h, nil
}

// roundsAfter lists the committed uploads (rounds) after the stamp s. It leaves out those of a
// writer that had already been replaced.
func (b *bucket) roundsAfter(ctx context.Context, h *history, s stamp) ([]name, error) {
	names, err := b.names(ctx, kindRound, stamp{s.Epoch, s.Seq + 1})
	return slices.DeleteFunc(names, func(n name) bool { return !h.counts(n.stamp) }), err
}

func (b *bucket) getRound(ctx context.Context, n name) (*round, error) {
	r := new(round)
	err := b.getDocument(ctx, n.in(kindRound), r)

	// Whether a round counts is decided from the name of its object alone. So reject an object that
	// has the content of another round, for example after a wrong copy.
	if err == nil && r.name != n {
		err = fmt.Errorf("%s: %w: the object in tiered storage has the content of another upload", n.in(kindRound), ErrCorrupt)
	}
	return r, err
}

// eachRound reads rounds, several at once, and calls visit for them in order.
func (b *bucket) eachRound(ctx context.Context, names []name, visit func(*round) error) error {
	for batch := range slices.Chunk(names, fetchesMax) {
		var g errgroup.Group
		rounds, errs := make([]*round, len(batch)), make([]error, len(batch))
		for i, n := range batch {
			// The errors are kept in order, so that the rounds before a failed one are still
			// visited.
			g.Go(func() error { rounds[i], errs[i] = b.getRound(ctx, n); return nil })
		}
		_ = g.Wait()
		for i, r := range rounds {
			if errs[i] != nil {
				return errs[i]
			}
			if err := visit(r); err != nil {
				return err
			}
		}
	}
	return nil
}

var errSuperseded = errors.New("another broker has taken over this location of tiered storage, by a restore or a failover; " +
	"stop this broker, or give it another prefix")

var errTied = errors.New("two brokers began to upload to this location of tiered storage at the same time, " +
	"and the other broker has won; try again")

// The number of an epoch is its generation times generationSize, plus a random part that keeps two
// brokers that claim at once from sharing one.
const generationSize = 1_000_000

func generationOf(epoch int64) int64 { return epoch / generationSize }

// allRounds, as the last upload (round) of a writer that counts, means that all of them count. It
// is higher than the Seq of any round.
const allRounds = 1 << 62

// claim makes this broker the tier's only writer. It starts a new epoch that continues after the
// given upload (round), and returns the epoch's number.
//
// A claim that a broker or a restore has given up may still arrive in the tier at any later time.
// The generation of such a late claim is at most one above the highest in h, because a generation
// is put only when the generation before it exists. So this call puts two objects. The first is a
// fence, one generation above h, which may tie with a late claim. The second is the real epoch, two
// generations above h, which no late claim can reach.
func (b *bucket) claim(ctx context.Context, h *history, after stamp, e epoch) (int64, error) {
	e.Version = formatVersion
	e.Cluster = b.cfg.BrokerClusterName
	e.Broker = b.cfg.BrokerName
	document := encodeDocument(&e)

	// The fence stops the present writer, but lets all its rounds count, since we cannot know how
	// many there will be when the fence arrives. Its number is in the lower half of its generation,
	// and real epochs are in the upper half, so a fence loses a tie against a real epoch.
	const half = generationSize / 2
	first := (generationOf(h.last) + 1) * generationSize
	fence := name{stamp: stamp{Epoch: first + mathrand.Int64N(half)}, From: h.last, To: allRounds}
	if err := b.put(ctx, fence.in(kindEpoch), document); err != nil {
		return 0, err
	}

	// While the fence was being uploaded, another broker may have completed a claim and committed
	// rounds. Stop in that case, because our epoch could drop those rounds.
	if err := b.stillOwns(ctx, fence.Epoch); err != nil && !errors.Is(err, errTied) {
		return 0, err
	}
	n := name{stamp: stamp{Epoch: first + generationSize + half + mathrand.Int64N(half)}, From: after.Epoch, To: after.Seq}
	if err := b.put(ctx, n.in(kindEpoch), document); err != nil {
		return 0, err
	}

	// If two brokers claim at the same time, the broker with the lower epoch number loses. It finds
	// that out here, or from the same check before its next commit.
	return n.Epoch, b.stillOwns(ctx, n.Epoch)
}

// stillOwns returns nil if the writer with this epoch is still the last to have claimed the tier.
// It returns errTied if a claim of the same generation, made at about the same time, has won, and
// errSuperseded after a later claim.
func (b *bucket) stillOwns(ctx context.Context, epoch int64) error {
	names, err := b.names(ctx, kindEpoch, stamp{Epoch: epoch})
	if err != nil {
		return err
	}
	if len(names) == 0 {
		return errEmptied
	}
	switch last := names[len(names)-1].Epoch; {
	case last == epoch:
		return nil
	case generationOf(last) == generationOf(epoch):
		return errTied
	}
	return errSuperseded
}

var errEmptied = errors.New("the tier's objects are missing; mount the tier, " +
	"or remove " + dirName + " from the store to start an empty tier")

func newWriterID() string { return rand.Text() }
