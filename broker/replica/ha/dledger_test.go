package ha

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/storetest"
)

// dledgerMember returns a node whose log has one entry for each of the terms. 15 fit into a file.
func dledgerMember(t *testing.T, terms ...[]int64) *node {
	n := newNode(t, elected)
	for i, term := range slices.Concat(terms...) {
		r := storetest.NewRecord("T", 0, fmt.Sprint(term, strings.Repeat(".", 900)))
		at := n.Store.Wrote()
		var entry []byte
		if rest := segment - at%segment; rest < 1200 {
			entry = be.AppendUint32(be.AppendUint32(nil, 1<<32-1), uint32(rest))
			_, err := n.Store.CommitLog().AppendRaw(entry)
			testutil.Must(t, err)
			at += rest
		}
		r.QueueOffset = message.QueueOffset(i)
		r.PhyOffset = at + message.DLedgerHeaderBytes
		r.StoreTimestamp = 1 << 41
		record := make([]byte, r.Size())
		r.EncodeTo(record)
		entry = make([]byte, message.DLedgerHeaderBytes)
		be.PutUint32(entry, 1)
		be.PutUint32(entry[4:], uint32(len(entry)+len(record)))
		be.PutUint64(entry[16:], uint64(term))
		be.PutUint64(entry[24:], uint64(at))
		be.PutUint32(entry[44:], uint32(len(record)))
		_, err := n.Store.CommitLog().AppendRaw(append(entry, record...))
		testutil.Must(t, err)
	}
	return n
}

func term(number int64, entries int) []int64 { return slices.Repeat([]int64{number}, entries) }

// AdoptDLedger is dledger.Adopt, which only an external test can import.
var AdoptDLedger func(*Epochs, *store.Store) (message.PhyOffset, error)

func (n *node) adopt() {
	end, err := AdoptDLedger(n.Epochs, n.Store)
	testutil.Must(n.t, err)
	if end < n.Store.Wrote() {
		n.reopen()
	}
}

func TestDLedgerMembersConverge(t *testing.T) {
	leader := dledgerMember(t, term(1, 20), term(2, 25), term(4, 3))
	for name, member := range map[string]*node{
		"behind":                        dledgerMember(t, term(1, 10)),
		"a deposed leader":              dledgerMember(t, term(1, 20), term(2, 60)),
		"a term that no other has":      dledgerMember(t, term(1, 20), term(2, 24), term(3, 9)),
		"old entries after the new one": dledgerMember(t, term(1, 20), term(2, 25), term(4, 1), term(2, 5)),
	} {
		t.Log(name)
		if leader.master == nil {
			leader.adopt()
			testutil.Must(t, leader.Engine.WaitDurable(leader.Store.Wrote(), time.Time{}))
			(&controller{group: Group{Epoch: leader.Epochs.Last().Number}}).elect(leader, 1)
		}
		member.adopt()
		if member.Epochs.Last().Number >= 5 && member.Store.Wrote() >= leader.Store.Wrote() {
			t.Errorf("%s: it would win the election", name)
		}
		u := Upstream{HAAddr: leader.master.Listener.Addr().String()}
		if member.Store.Wrote() > leader.Store.Wrote() {
			member.followAfterReset(2, u)
		} else {
			member.follow(2, u)
		}
		member.expectCopy(leader)
		member.stop()
	}
}

// Retention has left the members different parts of the log.
func TestDLedgerMembersThatBeginInDifferentTermsConverge(t *testing.T) {
	leader, member := dledgerMember(t, term(1, 20), term(2, 30), term(3, 1)), dledgerMember(t, term(1, 20), term(2, 40))
	member.Engine.Gate().Confirm(2 * segment)
	testutil.Must(t, member.Engine.WaitDurable(member.Store.Wrote(), time.Time{}))
	testutil.Must(t, member.Engine.WaitDispatched(2*segment, time.Time{}))
	for range 2 {
		deleted, err := member.Store.CommitLog().DeleteOldest(false)
		testutil.Must(t, err)
		deleted.Close()
	}
	leader.adopt()
	member.adopt()
	member.followAfterReset(2, Upstream{HAAddr: (&controller{group: Group{Epoch: 4}}).elect(leader, 1)})
	member.expectCopy(leader)
}

func TestRecordsAfterADLedgerLogGetTheHighestEpoch(t *testing.T) {
	n := dledgerMember(t, term(1, 20))
	end := n.Store.Wrote()
	n.Engine.Gate().Confirm(end)
	testutil.Must(t, n.Engine.WaitDispatched(end, time.Time{}))
	n.Store.CommitLog().SetReplica(false)
	n.put(1, "from a single broker")
	n.adopt()
	if want := []Epoch{{2, 0}, {3, end}}; !slices.Equal(n.Epochs.List(), want) {
		t.Errorf("epochs %v, want %v", n.Epochs.List(), want)
	}
}
