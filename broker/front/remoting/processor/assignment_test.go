package processor

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"peregrine/broker/pop"
	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/wire"
)

func TestAssignmentsMatchApache(t *testing.T) {
	if compared := replay(t, "testdata/assignment.jsonl"); compared[wire.RequestQueryAssignment] < 40 {
		t.Errorf("compared: %v", compared)
	}
}

// Every queue has exactly one owner, and the members' shares differ by at most one.
func TestQueuesAreSharedOutFairly(t *testing.T) {
	for members := 1; members <= 9; members++ {
		ids := make([]string, members)
		for i := range ids {
			ids[i] = fmt.Sprint("c", i)
		}
		for queues := 1; queues <= 20; queues++ {
			for _, strategy := range []string{"AVG", "AVG_BY_CIRCLE"} {
				owners, counts := make([]int, queues), make([]int, members)
				for at, id := range ids {
					first, end, step, ok := shareOf(strategy, id, slices.Clone(ids), queues)
					for q := first; q < end; q += step {
						owners[q]++
						counts[at]++
					}
					if !ok {
						t.Errorf("%s, %d members, %d queues: no response", strategy, members, queues)
					}
				}
				if slices.Min(owners) != 1 || slices.Max(owners) != 1 || slices.Max(counts)-slices.Min(counts) > 1 {
					t.Errorf("%s, %d members, %d queues: owners of each queue %v, queues of each member %v",
						strategy, members, queues, owners, counts)
				}
			}
		}
	}
}

func TestAssignmentsCoverAllBrokers(t *testing.T) {
	s := &service{Deps: newFixture(t).deps}
	for _, id := range []string{"x", "y"} {
		s.Clients.Heartbeat(&clients.Heartbeat{Client: clients.Client{Conn: clients.NewConnID(), ID: id, Peer: quietPeer{}},
			Consumers: []wire.ConsumerData{{GroupName: "G"}}})
	}
	for _, c := range [][3]string{{"PULL", "x", "a0 a1 b0"}, {"PULL", "y", "b1 b2"}, {"POP", "y", "a-1 b-1"}} {
		if err := s.Pops.Modes().Set(account.None, pop.Mode{ConsumerGroup: "G", Topic: "Far", Mode: c[0]}); err != nil {
			t.Fatal(err)
		}
		reply := s.assign(&assignmentQuery{new("Far"), new("G"), c[1], "AVG", "CLUSTERING"}, []wire.QueueData{
			{BrokerName: "b", ReadQueueNums: 3, Perm: 6}, {BrokerName: "unreadable", ReadQueueNums: 3, Perm: 2},
			{BrokerName: s.Config.Get().BrokerName, ReadQueueNums: 1, Perm: 6}, {BrokerName: "a", ReadQueueNums: 2, Perm: 4}})
		var body struct{ MessageQueueAssignments []assignment }
		err := json.Unmarshal(reply.Body, &body)
		var got []string
		for _, a := range body.MessageQueueAssignments {
			got = append(got, fmt.Sprintf("%s%d", a.MessageQueue.BrokerName, a.MessageQueue.QueueID))
		}
		if err != nil || strings.Join(got, " ") != c[2] {
			t.Errorf("%v: %s, %v", c, reply.Body, err)
		}
	}
}

type quietPeer struct{ clients.Peer }

func (quietPeer) ConsumersChanged(string) {}
