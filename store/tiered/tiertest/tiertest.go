// Package tiertest has an object store in memory, and injects faults into any object store.
package tiertest

import (
	"context"
	"errors"
	"sync"

	"peregrine/internal/loop"
	"peregrine/store/tiered/objstore"
)

// Fault is what happens to each request.
type Fault int

const (
	None    Fault = iota
	Down          // it fails
	Hanging       // it waits for another fault, or its deadline
	Corrupt       // a read has one wrong bit
	Lossy         // every third change takes effect but reports an error
	Late          // a change fails at once, but takes effect when Complete is called; reads work
	Faults        // the number of values
)

// ErrInjected is the error of Down, Lossy and Late.
var ErrInjected = errors.New("injected failure of the object store")

// Store wraps an object store.
type Store struct {
	objstore.Store

	mu        sync.Mutex
	fault     Fault
	changed   chan struct{}
	calls     int
	hanging   int
	rewritten string
	late      []func(context.Context) error // the changes that wait for Complete
}

// Set changes the fault.
func (s *Store) Set(f Fault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fault = f; s.changed != nil {
		close(s.changed)
		s.changed = nil
	}
}

// Hanging returns the number of requests that wait.
func (s *Store) Hanging() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.hanging
}

// Rewritten returns the name of an object that was put with two contents, or "".
func (s *Store) Rewritten() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rewritten
}

// Complete applies the changes that have failed with Late, oldest first and whatever the fault is
// now. It returns how many the wrapped store has accepted, and forgets them all.
func (s *Store) Complete() (applied int) {
	s.mu.Lock()
	late := s.late
	s.late = nil
	s.mu.Unlock()
	for _, do := range late {
		if do(context.Background()) == nil {
			applied++
		}
	}
	return applied
}

func (s *Store) begin(ctx context.Context) (_ Fault, call int, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.fault == Hanging && ctx.Err() == nil {
		if s.changed == nil {
			s.changed = make(chan struct{})
		}
		changed := s.changed
		s.hanging++
		s.mu.Unlock()
		loop.Wait(ctx, changed)
		s.mu.Lock()
		s.hanging--
	}
	if s.calls++; s.fault == Down {
		return Down, 0, ErrInjected
	}
	return s.fault, s.calls, ctx.Err()
}

func (s *Store) change(ctx context.Context, do func(context.Context) error) error {
	fault, call, err := s.begin(ctx)
	if err != nil {
		return err
	}
	if fault == Late {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.late = append(s.late, do)
		return ErrInjected
	}
	err = do(ctx)
	if err == nil && fault == Lossy && call%3 == 0 {
		return ErrInjected
	}
	return err
}

// Put implements objstore.Store.
func (s *Store) Put(ctx context.Context, name string, data []byte) error {
	// A late put keeps data itself, so a caller that reuses it after an error is found out.
	return s.change(ctx, func(ctx context.Context) error {
		if old, err := s.Store.Get(ctx, name, 0, 1<<30); err == nil && string(old) != string(data) {
			s.mu.Lock()
			s.rewritten = name
			s.mu.Unlock()
		}
		return s.Store.Put(ctx, name, data)
	})
}

// Get implements objstore.Store.
func (s *Store) Get(ctx context.Context, name string, offset, n int64) ([]byte, error) {
	fault, call, err := s.begin(ctx)
	if err != nil {
		return nil, err
	}
	b, err := s.Store.Get(ctx, name, offset, n)
	if fault == Corrupt && len(b) > 0 {
		b[call*7919%len(b)] ^= 1 << (call % 8)
	}
	return b, err
}

// List implements objstore.Store. Its pages are short.
func (s *Store) List(ctx context.Context, kind, after string) ([]objstore.Object, bool, error) {
	const pageObjects = 25
	if _, _, err := s.begin(ctx); err != nil {
		return nil, false, err
	}
	objects, more, err := s.Store.List(ctx, kind, after)
	return objects[:min(len(objects), pageObjects)], more || len(objects) > pageObjects, err
}

// Delete implements objstore.Store.
func (s *Store) Delete(ctx context.Context, name string) error {
	return s.change(ctx, func(ctx context.Context) error { return s.Store.Delete(ctx, name) })
}
