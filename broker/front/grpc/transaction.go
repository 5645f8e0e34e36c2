package grpc

import (
	"crypto/sha256"
	"math"
	"sync"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/proto"

	"peregrine/broker/tables/names"
	"peregrine/broker/transaction"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// halfTable finds the half message of an open transaction, since EndTransaction carries no offsets.
// When it is full it forgets an old one of the account with the most. The key index has that too.
type halfTable struct {
	memory *budget.Pool

	mu      sync.Mutex // guards the rest; leaf
	entries map[halfKey]halfOffsets
}

type halfKey [16]byte

type halfOffsets struct {
	phy   message.PhyOffset
	queue message.QueueOffset
	owner account.ID
}

func halfKeyOf(topic, id string) halfKey {
	sum := sha256.Sum256([]byte(topic + " " + id))
	return halfKey(sum[:])
}

// add ignores the transactions of Remoting producers, whose group is not their topic.
func (t *halfTable) add(by account.ID, h transaction.Open) {
	if h.Group != h.Topic {
		return
	}
	key := halfKeyOf(h.Topic, h.ID)
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.entries == nil {
		t.entries = map[halfKey]halfOffsets{}
	}
	t.removeLocked(key)
	if t.isFull() {
		t.evict()
	}
	t.entries[key] = halfOffsets{h.PhyOffset, h.QueueOffset, by}
	t.memory.Add(by, budget.HalfOffsetBytes)
}

func (t *halfTable) isFull() bool { return t.memory.Used()+budget.HalfOffsetBytes > t.memory.Limit() }

// evict chooses among a sample. A list in order of age would double the memory, and an event loop
// has no time to scan all entries.
func (t *halfTable) evict() {
	const sampleLen = 64
	sample := make([]budget.Candidate[halfKey], 0, sampleLen)
	for key, at := range t.entries {
		sample = append(sample, budget.Candidate[halfKey]{Value: key, Owner: at.owner, Bytes: budget.HalfOffsetBytes,
			Since: int64(at.queue)})
		if len(sample) == sampleLen {
			break
		}
	}
	before := len(t.entries)
	budget.Evict(sample, func() bool { return len(t.entries) == before }, func(c *budget.Candidate[halfKey]) int64 {
		t.removeLocked(c.Value)
		return c.Bytes
	})
}

func (t *halfTable) find(key halfKey) (at halfOffsets, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	at, ok = t.entries[key]
	return at, ok
}

func (t *halfTable) remove(key halfKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.removeLocked(key)
}

func (t *halfTable) removeLocked(key halfKey) {
	if at, ok := t.entries[key]; ok {
		t.memory.Add(at.owner, -budget.HalfOffsetBytes)
		delete(t.entries, key)
	}
}

// endTransaction commits or rolls back a half message (EndTransactionActivity).
func (s *Server) endTransaction(from *call, r *pb.EndTransactionRequest) (proto.Message, error) {
	topic, _, err := s.checkTopic(resourceOf(r.Topic))
	if err != nil {
		return nil, err
	}
	if isBlank([]byte(r.TransactionId)) {
		return nil, errorf(pb.Code_INVALID_TRANSACTION_ID, "transaction_id is blank")
	}

	var at halfOffsets
	var ok bool
	err = store.AwaitFor(from.copyAccess().Account(), func() (err error) {
		at, ok, err = s.findHalf(topic, r.TransactionId)
		return err
	})
	if err != nil {
		return nil, errorf(pb.Code_INTERNAL_SERVER_ERROR, "%v", err)
	}
	if !ok {
		return nil, errorf(pb.Code_INVALID_TRANSACTION_ID, "transaction_id: topic %s has no transaction %s", topic,
			names.Quote(r.TransactionId))
	}
	h := wire.EndTransactionRequestHeader{ProducerGroup: topic, TranStateTableOffset: int64(at.queue), CommitLogOffset: int64(at.phy),
		MsgID: r.TransactionId, FromTransactionCheck: new(r.Source == pb.TransactionSource_SOURCE_SERVER_CHECK)}
	switch r.Resolution {
	case pb.TransactionResolution_COMMIT:
		h.CommitOrRollback = message.SysFlagTransactionCommit
	case pb.TransactionResolution_ROLLBACK:
		h.CommitOrRollback = message.SysFlagTransactionRollback
	default: // the outcome is not known yet
		return &pb.EndTransactionResponse{Status: statusOK}, nil
	}

	s.Transactions.FollowCopy(&h)
	var reply wire.Reply
	// The error can be ignored here, because reply reports it too.
	_ = store.AwaitFor(from.copyAccess().Account(), func() (err error) {
		reply, err = s.Transactions.End(&h)
		return err
	})
	switch {
	case reply.Code == wire.ResponseIllegalOperation && reply.Remark == "":
		return nil, errorf(pb.Code_BAD_REQUEST, "orphaned_transaction_recovery_duration has passed; "+
			"only the answer to a transaction check can end this transaction now")
	case reply.Code == wire.ResponseIllegalOperation:
		return nil, errorf(pb.Code_INVALID_TRANSACTION_ID, "transaction_id: %s", reply.Remark)
	case reply.Code != wire.ResponseSuccess:
		return nil, wire.NewError(reply.Code, reply.Remark)
	}

	// Wait until the commit cannot be undone before reporting success. The producer may exit right
	// afterwards. If a power cut or a failover then lost the commit, no producer would answer the
	// check that could repeat it.
	if r.Resolution == pb.TransactionResolution_COMMIT {
		if err := s.Produce.AwaitAppended(); err != nil {
			return nil, err
		}
	}
	s.halves.remove(halfKeyOf(topic, r.TransactionId))
	return &pb.EndTransactionResponse{Status: statusOK}, nil
}

// findHalf may return a store.PendingError.
func (s *Server) findHalf(topic, id string) (at halfOffsets, ok bool, _ error) {
	// After a start, the open transactions may still be loading from the tier. Wait for them, or
	// s.halves would lack some.
	if err := s.Transactions.Fetch(math.MaxInt64); err != nil {
		return at, false, err
	}
	at, ok = s.halves.find(halfKeyOf(topic, id))

	// A transaction that is not in the table may have ended already: a check has overtaken a slow
	// producer, or the producer has lost the response and asks again. Find its half message, so
	// that the producer gets the same answer as over Remoting. An application would take an error
	// for a rollback.
	if !ok {
		ended, isFound, err := s.Transactions.FindHalf(topic, topic, id)
		if !isFound {
			return at, false, err
		}
		at = halfOffsets{phy: ended.PhyOffset, queue: ended.QueueOffset}
	}
	return at, true, s.Transactions.Fetch(at.phy)
}

// CheckTransaction implements clients.Peer.
func (c *session) CheckTransaction(h *wire.CheckTransactionStateRequestHeader, record []byte) bool {
	var v message.View
	if h.TransactionID == nil || message.ParseView(record, &v) != nil {
		return false
	}
	c.mu.Lock()
	by := c.access.Account()
	c.mu.Unlock()
	id := validText(*h.TransactionID)
	group, _ := message.GetProperty(v.Properties, message.PropertyProducerGroup)
	c.server.halves.add(by, transaction.Open{Topic: string(v.Topic), Group: string(group), ID: id,
		PhyOffset: message.PhyOffset(h.CommitLogOffset), QueueOffset: message.QueueOffset(h.TranStateTableOffset)})
	if needsInflating(&v) {
		return c.takesCommands() && c.server.checks.add(compressedCheck{c, by, id, v})
	}
	return c.pushCheck(id, &v)
}

func (c *session) pushCheck(id string, v *message.View) bool {
	command, start := beginField(nil, recoverTransactionField)
	command = c.appendCopiedMessage(command, 1, v)
	command = appendText(command, 2, id)
	return c.push(endField(command, start))
}
