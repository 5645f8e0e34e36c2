package remoting

import (
	"errors"
	"sync"

	"peregrine/broker/fetch"
	"peregrine/broker/front/frontend"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// Run serves a pull whose units or records may not be in memory, on a cold reader. A page fault on
// an event loop would stall all its connections. It also parses SQL92 filters, and evaluates costly
// ones. If the records are on the disk, the store fetches them while the cold reader serves other
// pulls. Try writes the response.
func (r *pullRequest) Run(*frontend.Worker) frontend.Outcome {
	s := r.conn.server
	if r.MaxBytes == 0 && !r.IsSQL() {
		s.coldPulls.Add(1)
	}
	if forbidden, err := s.o.Fetch.Prepare(&r.Request); err != nil {
		r.forbidden = forbidden
		return frontend.Outcome{Err: err}
	}

	// Check the quota again. When this pull passed it on the loop, the pulls ahead of it in the
	// cold readers' queue had not been charged yet, and they may have used it up since.
	if meters := r.meters(); meters.Delay() > 0 && r.MayFind() {
		return frontend.Outcome{Next: frontend.Again}
	}
	res := coldResults.Get().(*fetch.Result)
	r.cold = res
	r.MaxBytes = r.coldBytes()
	if err := s.o.Fetch.Scan(&r.Request, store.Blocking, res); err != nil || r.waitsAgain(res) {
		defer r.ReleaseViews()
		return r.notRead(res, err)
	}
	r.chargeQuota(res)
	return frontend.Outcome{Next: frontend.Again, Bytes: res.Bytes}
}

// coldResults has the results that are on their way from a cold reader to a loop.
var coldResults = sync.Pool{New: func() any { return new(fetch.Result) }}

// writeCold responds with the result of Run. The client may have fallen behind since the pull was
// passed to the cold reader. The records are then dropped and read again later, because their views
// must not wait for a client. Only a result without records can carry an offset reset.
func (r *pullRequest) writeCold() frontend.Outcome {
	defer r.ReleaseViews()
	nc, res := r.conn.Net, r.cold
	wasReserved := r.coldBytes() > netio.LargeResponseBytes
	isAdmitted := res.Bytes <= int(r.droppedBytes) // by Try, before the repeated read
	mayDrop := res.Messages > 0 && !wasReserved
	if mayDrop && (nc.IsBackedUp() || (!isAdmitted && !nc.Fits(res.Bytes))) {
		r.droppedBytes = int32(res.Bytes)
		r.front.IsSizeCertain = true
		return frontend.Outcome{Next: frontend.AwaitsRoom}
	}
	nc.Exempt(res.Bytes)
	r.conn.writePull(r, res)
	return frontend.Outcome{Next: frontend.Done}
}

// ReleaseViews drops the result of Run, if there is one. frontend.Discard calls it too.
func (r *pullRequest) ReleaseViews() {
	if r.cold != nil {
		r.cold.Release()
		coldResults.Put(r.cold)
		r.cold = nil
	}
}

// coldBytes returns the size of the largest response that a cold reader may build.
func (r *pullRequest) coldBytes() int { return max(r.MaxBytes, r.conn.server.o.Fetch.BatchBytes()) }

// notRead returns what follows a scan that has no response.
func (r *pullRequest) notRead(res *fetch.Result, err error) frontend.Outcome {
	if err == nil || err == fetch.ErrTooLarge {
		// The loop reserves this many bytes for the response before the next attempt.
		r.MaxBytes = res.Bytes
		return frontend.Outcome{Next: frontend.Again}
	}
	if read := store.DiskRead(err); read != nil {
		r.diskRead = read
		return frontend.Outcome{Next: frontend.AwaitsDisk}
	}
	if rejection, ok := errors.AsType[*wire.Error](err); ok {
		return frontend.Outcome{Err: rejection}
	}
	store.ChargeFetch(err, r.Account)
	if fetched := store.Pending(err); fetched != nil && r.front.MayAwaitTier() {
		return frontend.Outcome{Next: frontend.AwaitsTier, Fetched: fetched}
	}
	s := r.conn.server
	s.coldErrors.Add(1)
	s.logger.Warn("reading messages for a pull failed", "topic", r.Queue().Topic(), "queue", r.Queue().ID(), "offset", r.Offset, "err", err)
	return frontend.Outcome{Err: wire.NewError(wire.ResponseSystemError, "the store cannot be read: "+err.Error())}
}
