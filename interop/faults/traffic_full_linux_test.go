//go:build full

package faults

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"peregrine/internal/loop"
	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// queues is the number of queues of each topic on each broker name. A second member gets one.
const queues = 2

// consumedTopics are the topics to which the test sends.
var consumedTopics = []string{"unordered", "ordered"}

// masters returns the first node of each broker name. Right after startCluster, that is its master.
func (c *cluster) masters() []*node {
	return slices.CompactFunc(slices.Clone(c.nodes), func(a, b *node) bool { return a.Conf["brokerName"] == b.Conf["brokerName"] })
}

// tellMasters repeats a request at each master until the master accepts it.
func (c *cluster) tellMasters(code wire.RequestCode, header any, body string) {
	for _, n := range c.masters() {
		interop.Await(c.t, code.Row().Name+" at "+n.name, func() error {
			_, err := n.Call(code, header, body)
			return err
		})
	}
}

func (c *cluster) createTopics() {
	for topic, messageType := range map[string]string{"sends": "NORMAL", "unordered": "NORMAL", "ordered": "FIFO"} {
		header := interop.TopicHeader(topic, queues)
		header.Attributes = new("+message.type=" + messageType)
		c.tellMasters(wire.RequestUpdateAndCreateTopic, header, "")
	}
}

// createGroup creates a group that has committed the same offset in all queues of a topic.
func (c *cluster) createGroup(name, topic string, offset int64) {
	config := fmt.Sprintf(`{"groupName":%q,"consumeMessageOrderly":%t}`, name, topic == "ordered")
	c.tellMasters(wire.RequestUpdateAndCreateSubscriptionGroup, nil, config)
	for queue := range int32(queues) {
		commit := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: name, Topic: topic, QueueID: queue, CommitOffset: offset}
		c.tellMasters(wire.RequestUpdateConsumerOffset, commit, "")
	}
}

// traffic sends one message a second to each of the consumedTopics on each broker name.
type traffic struct {
	mu    sync.Mutex
	addrs map[string][]string // of the replicas, by broker name
	sent  map[string]history  // by topic
}

// startTraffic sends until the test ends.
func (c *cluster) startTraffic() *traffic {
	tr := &traffic{sent: map[string]history{}}
	tr.follow(c.nodes)
	var senders sync.WaitGroup
	c.t.Cleanup(senders.Wait)
	for broker := range tr.addrs {
		for _, topic := range consumedTopics {
			senders.Go(func() { tr.run(c.t.Context(), broker, topic) })
		}
	}
	return tr
}

// follow makes the traffic use the present addresses of the nodes.
func (tr *traffic) follow(nodes []*node) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.addrs = map[string][]string{}
	for _, n := range nodes {
		broker := n.Conf["brokerName"]
		tr.addrs[broker] = append(tr.addrs[broker], n.Addr())
	}
}

func (tr *traffic) run(ctx context.Context, broker, topic string) {
	failures := 0
	for n := int32(0); ctx.Err() == nil; n++ {
		tr.mu.Lock()
		addrs := tr.addrs[broker]
		tr.mu.Unlock()
		s := send{id: fmt.Sprint(broker, "/", n), broker: broker, queue: n % queues}
		properties := interop.Properties("UNIQ_KEY", s.id)
		if topic == "ordered" {
			properties += interop.Properties("__SHARDINGKEY", fmt.Sprint(broker, s.queue))
		}
		request := wireclient.Send(interop.SendHeader(topic, s.queue, properties), []byte(s.id))
		if _, err := call(addrs[failures%len(addrs)], request); err != nil {
			failures++
			loop.Sleep(ctx, 200*time.Millisecond)
			continue
		}
		tr.mu.Lock()
		s.at = time.Now()
		tr.sent[topic] = append(tr.sent[topic], s)
		tr.mu.Unlock()
		loop.Sleep(ctx, time.Second)
	}
}

// until returns the sends to a topic before end.
func (tr *traffic) until(topic string, end time.Time) history {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(tr.sent[topic]), func(s send) bool { return s.at.After(end) })
}

// checkServed returns an error unless every queue has taken a message since from.
func (tr *traffic) checkServed(from time.Time) error {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	served := map[string]bool{}
	for topic, sends := range tr.sent {
		for _, s := range sends {
			if s.at.After(from) {
				served[fmt.Sprint(topic, "/", s.broker, "/", s.queue)] = true
			}
		}
	}
	return interop.Unless(len(served) == len(consumedTopics)*len(tr.addrs)*queues, "only these queues take messages: %v", served)
}
