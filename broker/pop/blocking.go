package pop

import (
	"context"
	"time"

	"peregrine/internal/loop"
	"peregrine/store"
	"peregrine/wire"
)

type signalWaker struct{ loop.Signal }

func (w signalWaker) Wake() { w.Notify() }

// Pop runs a Poll on the calling goroutine, until it has a result, r.Wait has passed or ctx ends.
// Call res.Release when the messages are sent.
func (s *Service) Pop(ctx context.Context, r *Request, res *Result) *wire.Error {
	res.Release()
	woken := signalWaker{loop.NewSignal()}
	p := &Poll{Request: *r, Waker: woken}
	defer s.End(p)
	timeout := time.After(min(r.Wait, WaitMax))
	for ctx.Err() == nil {
		wait, err := s.Search(p, store.Blocking)
		if !wait {
			*res = p.Result
			if r.Turn != nil && res.Found {
				r.Turn <- struct{}{}
			}
			return err
		}
		if err := s.Park(p); err != nil {
			return err
		}
		select {
		case <-woken.Signal:
		case <-ctx.Done():
		case <-timeout:
			s.Unpark(p)
			return nil
		}
		s.Unpark(p)
		if r.Recheck != nil {
			if err := r.Recheck(); err != nil {
				return err
			}
		}
	}
	return nil
}
