package remoting

import (
	"peregrine/broker/fetch"
	"peregrine/broker/front/frontend"
	"peregrine/internal/buffer"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// Run serves a pull whose units or records may not be in memory, on a cold reader. A page fault on
// an event loop would stall all its connections. It also parses and evaluates SQL92 filters. If the
// records are on the disk, the store fetches them while the cold reader serves other pulls.
func (r *pullRequest) Run(worker *frontend.Worker) frontend.Outcome {
	s := r.conn.server
	if r.MaxBytes == 0 && !r.IsSQL() {
		s.coldPulls.Add(1)
	}
	if forbidden, err := s.fetch.Prepare(&r.Request); err != nil {
		r.forbidden = forbidden
		return frontend.Outcome{Err: err}
	}

	// Check the quota again. When this pull passed it on the loop, the pulls ahead of it in the
	// cold readers' queue had not been charged yet, and they may have used it up since.
	if meters := r.meters(); meters.Delay() > 0 && r.MayFind() {
		return frontend.Outcome{Next: frontend.Again}
	}
	if worker.State == nil {
		worker.State = new(fetch.Result)
	}
	res := worker.State.(*fetch.Result)
	records, err := r.copyRecords(res)
	defer buffer.Put(records)
	if err != nil || r.waitsAgain(res) {
		return r.notRead(res, err)
	}

	r.delivered(res)
	buf := buffer.Get(coldHeaderBytes + len(records.B))
	buf.B = append(r.appendHeader(buf.B, res), records.B...)
	s.front.Post(netio.Mail{Kind: netio.MailResponse, Ref: r.conn.Net.Ref, Buf: buf})
	return frontend.Outcome{Next: frontend.Done}
}

// coldBytes returns the size of the largest response that a cold reader may build.
func (r *pullRequest) coldBytes() int { return max(r.MaxBytes, r.conn.server.fetch.BatchBytes()) }

// copyRecords scans the queue into a buffer with room for the largest result. A smaller buffer
// would grow, and so allocate, in each pull of large messages.
func (r *pullRequest) copyRecords(res *fetch.Result) (*buffer.Buffer, error) {
	s := r.conn.server
	r.MaxBytes = r.coldBytes()
	buf := buffer.Get(min(r.MaxBytes, wire.MaxFrameSize))
	res.Copied = buf.B
	err := s.fetch.Scan(&r.Request, store.Blocking, res)
	buf.B = res.Copied
	res.Copied = nil
	return buf, err
}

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
	store.ChargeFetch(err, r.Account)
	if fetched := store.Pending(err); fetched != nil && r.front.MayAwaitTier() {
		return frontend.Outcome{Next: frontend.AwaitsTier, Fetched: fetched}
	}
	s := r.conn.server
	s.coldErrors.Add(1)
	s.logger.Warn("reading messages for a pull failed", "topic", r.Queue().Topic(), "queue", r.Queue().ID(), "offset", r.Offset, "err", err)
	return frontend.Outcome{Err: wire.NewError(wire.ResponseSystemError, "the store cannot be read: "+err.Error())}
}
