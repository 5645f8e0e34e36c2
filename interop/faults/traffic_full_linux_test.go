//go:build full

package faults

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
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

// tell repeats a request at each of some masters until the master accepts it.
func (c *cluster) tell(masters []*node, code wire.RequestCode, header any, body string) {
	for _, n := range masters {
		interop.Await(c.t, code.Row().Name+" at "+n.name, func() error {
			_, err := n.Call(code, header, body)
			return err
		})
	}
}

// typedTopics have every type of message for which an SDK chooses its broker differently. A name
// begins with the topic's message.type, and ends with "-a" if only broker-a has the topic.
var typedTopics = []string{"NORMAL-a", "FIFO-a", "FIFO", "DELAY", "TRANSACTION"}

func (c *cluster) createTopics() {
	for topic, messageType := range map[string]string{"sends": "NORMAL", "unordered": "NORMAL", "ordered": "FIFO"} {
		c.createTopic(c.masters(), topic, messageType, queues)
	}
	for _, topic := range typedTopics {
		masters := c.masters()
		messageType, isOnlyOnA := strings.CutSuffix(topic, "-a")
		if isOnlyOnA {
			masters = masters[:1]
		}
		c.createTopic(masters, topic, messageType, queues)
	}
}

func (c *cluster) createTopic(masters []*node, topic, messageType string, queues int32) {
	header := interop.TopicHeader(topic, queues)
	header.Attributes = new("+message.type=" + messageType)
	c.tell(masters, wire.RequestUpdateAndCreateTopic, header, "")
}

// stored returns the broker name that has each message of a topic, by the message's body.
func (c *cluster) stored(topic string) (map[string]string, error) {
	brokers := map[string]string{}
	for _, n := range c.masters() {
		name := n.Conf["brokerName"]
		if strings.HasSuffix(topic, "-a") && name != "broker-a" {
			continue
		}
		master, err := c.masterOf(name)
		if err != nil {
			return nil, err
		}
		conn, err := master.Dial()
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		note := func(v *message.View) error {
			brokers[string(v.Body)] = name
			return nil
		}
		for queue := range int32(queues) {
			if _, err := conn.ReadQueue(topic, queue, 0, note); err != nil {
				return nil, err
			}
		}
	}
	return brokers, nil
}

// createGroup creates a group that has committed the same offset in all queues of a topic.
func (c *cluster) createGroup(name, topic string, offset int64) {
	config := fmt.Sprintf(`{"groupName":%q,"consumeMessageOrderly":%t}`, name, topic == "ordered")
	c.tell(c.masters(), wire.RequestUpdateAndCreateSubscriptionGroup, nil, config)
	for queue := range int32(queues) {
		commit := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: name, Topic: topic, QueueID: queue, CommitOffset: offset}
		c.tell(c.masters(), wire.RequestUpdateConsumerOffset, commit, "")
	}
}

// traffic sends one message a second to each of the consumedTopics on each broker name.
type traffic struct {
	cluster *cluster

	mu    sync.Mutex
	addrs map[string][]string // of the replicas, by broker name
	sent  map[string]history  // by topic
}

// startTraffic sends until the test ends.
func (c *cluster) startTraffic() *traffic {
	tr := &traffic{cluster: c, sent: map[string]history{}}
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
		response, err := tr.cluster.call(addrs[failures%len(addrs)], request)
		if err != nil {
			failures++
			loop.Sleep(ctx, 200*time.Millisecond)
			continue
		}
		offset, _ := response.GetExt("queueOffset")
		s.offset, _ = strconv.ParseInt(string(offset), 10, 64)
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
	return tr.sent[topic].until(end)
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
