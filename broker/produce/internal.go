package produce

import (
	"errors"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Append stores records that the broker creates itself, notifies the gate and returns the end of
// the log. It fills in StoreHost and Queue; the topic need not be configured. Each record's Err
// reports whether it was stored. A record whose topic has just been deleted goes into a new queue
// of the same name, unless it has a Lifetime. batch is borrowed for the call.
//
// An error is a *wire.Error for overload, or for an Account that cannot pay: nothing was appended,
// and the caller should retry later. Overload does not count if the first record has Settles.
func (s *Service) Append(batch []store.Message) (end message.PhyOffset, err error) {
	end, err = s.AppendFromLoop(batch)
	s.engine.WakeDispatcher()
	return end, err
}

// AppendFromLoop is Append for an event loop, which dispatches at the end of its iteration.
//
// hot: 0 allocs.
func (s *Service) AppendFromLoop(batch []store.Message) (end message.PhyOffset, err error) {
	if rejection := s.internalRejection.Load(); rejection != nil {
		return 0, rejection
	}
	// checkAvailable would be too strict: the services finish their work during a shutdown.
	settles := len(batch) > 0 && batch[0].Settles
	if rejection := s.checkLag(); rejection != nil && !settles {
		return 0, rejection
	}
	if rejection := s.writes.Admit(batch); rejection != nil {
		return 0, rejection
	}
	for i := range batch {
		s.address(&batch[i])
	}
	defer s.addressInternalLight(batch).release()
	end = s.store.Append(batch)
	for i := range batch {
		m := &batch[i]
		// The topic was deleted between address and the append. The caller would take an error for
		// a failure of the store, and hold back everything after this record.
		if errors.Is(m.Err, store.ErrQueueGone) && !m.Joined && m.Lifetime == nil {
			s.address(m)
			end = s.store.Append(batch[i : i+1])
		}
		if m.Err == nil {
			s.countInternal(m)
		}
	}
	if len(batch) == 1 && batch[0].Unawaited {
		s.gate.AppendedUnawaited(end)
	} else {
		s.gate.Appended(end)
	}
	s.writes.Appended(batch)
	return end, nil
}

func (s *Service) address(m *store.Message) {
	if m.Lifetime.Ended() {
		m.Queue = store.DeletedQueue().Sequence()
	} else {
		m.Queue = s.queueOf(m).Sequence()
	}
	m.StoreHost = s.storeHost
	// The message was accepted when it was sent, perhaps under a larger maxMessageSize, so the
	// current limit must not reject this record.
	m.Accepted = true
	// Apart from a producer's recall, these records carry messages forward that are stored already.
	// If a full disk rejected them, the group that holds the log could never pass it.
	m.Drains = m.Purpose != account.Sent
}

// Await blocks until the records before end may be acknowledged. The errors are those of Durable.
func (s *Service) Await(end message.PhyOffset) error {
	set, now := s.settings.Load(), time.Now()
	return s.gate.Wait(end, now.Add(message.Millis(set.SyncFlushTimeout).Duration()), now.Add(message.Millis(set.SlaveTimeout).Duration()))
}

// Durable blocks until the log is synced up to end, in either flush mode, and a failover cannot
// truncate it, so that a state file may refer to it. After flush.ErrFlushTimeout or
// engine.ErrSlaveTimeout that may still happen. After any other error, treat the records as lost.
func (s *Service) Durable(end message.PhyOffset) error {
	deadline := time.Now().Add(message.Millis(s.settings.Load().SyncFlushTimeout).Duration())
	if err := s.engine.WaitDurable(end, deadline); err != nil {
		return err
	}
	// A synced record that no slave has yet is still lost if a slave is elected.
	return s.gate.WaitFinal(end, deadline)
}

// AwaitAppended is Await for all that has been appended so far.
func (s *Service) AwaitAppended() *wire.Error {
	if err := s.Await(s.store.Wrote()); err != nil {
		return StoreError(err)
	}
	return nil
}

// Send appends one record and, if wait is set, awaits it. The error is a *wire.Error or that of
// Await.
func (s *Service) Send(m *store.Message, wait bool) error {
	batch := []store.Message{*m}
	end, err := s.Append(batch)
	*m = batch[0]
	switch {
	case err != nil:
		return err
	case m.Err != nil:
		return StoreError(m.Err)
	case wait:
		return s.Await(end)
	}
	return nil
}
