//go:build integration

package interop

import (
	"strings"
	"testing"
)

func TestAddChecksAllTopicsFirst(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	for _, line := range []string{"topic create A -q 2 -b p1", "topic create F -b p1 --type fifo", "group create G --retries 3 -b p1",
		"produce A a", "produce F a"} {
		c.ok(line)
	}
	c.becomes("topic describe F", "messages", "1")
	c.becomes("consume A -g G", "body", "a")
	c.fails("cluster add p3 --wait 0s", "p3 is not registered")
	c.fails("cluster add p2 --topic A --topic Missing", "does not exist")
	c.fails("cluster add p2 --all-topics", "would break the order of topic F")
	c.is("topic list -b p2", "topic", "")

	// A group that is offline must not skip what the new queues get meanwhile.
	c.is("cluster add p2 --topic A", "action", "ready spread")
	c.ok("produce A b c -b p2 -q 1")
	c.becomes("group list -b p2", "group,lag", "G,2")
	c.is("group describe G -b p2", "retries", "3")
	c.ok("produce A d -b p2 -q 0")
	c.becomes("group list -b p2", "lag", "3")
	c.ok("consume A -g G")
	c.ok("cluster add p2 --topic A")
	c.is("group list -b p2", "lag", "0")

	c.stopsAt("cluster retire p2 --yes --wait 0s", "not finished")
	c.fails("cluster add p2", "p2 is retiring")
	newReplica(t, false, conf{"namesrvAddr": c.namesrv}).start()
	c.stopsAt("cluster add broker-a", "p1 has enableLmq=true")
}

func TestAddWarnsOfAnotherRetention(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a", conf{"fileReservedTime": "720"}))
	k.serve(k.prepare("b"))
	_, errs, code := k.run("cluster add b --wait 1m")
	if code != 0 || !strings.Contains(errs, "b has fileReservedTime=72, but a has 720") {
		t.Errorf("exit code %d, %s", code, errs)
	}
	if n := strings.Count(errs, "warning"); n != 1 {
		t.Errorf("%d warnings: %s", n, errs)
	}
}

func TestAnOfflineGroupSkipsNothingHoweverItsTopicSpreads(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	for topic, spread := range map[string]string{"A": "topic create A", "B": "apply -f -"} {
		c.ok("topic create -q 1 -b p1 " + topic)
		c.ok("produce " + topic + " a")
		c.becomes("consume "+topic+" -g G"+topic, "body", "a")
		c.stdin = "topics: {B: {queues: 1}}"
		c.ok(spread)
		c.ok("produce " + topic + " b -b p2")
		c.becomes("group lag -b p2 G"+topic, "offset,lag", "0,1")
	}
}

func TestAnOrderedTopicKeepsItsQueuesUntilItIsDrained(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.ok("topic create F -q 1 --type fifo")
	c.ok("produce F a -b p2")
	c.becomes("topic describe F", "messages", "1")

	// The keys of p2 would move too.
	c.fails("topic update F -q 2 -b p1", "another number of queues would break the order")
	c.ok("topic update F --perm r")
	c.stdin = "topics: {F: {type: FIFO, queues: 2}}"
	c.fails("apply -f - --yes", "no group has consumed its messages on p2")
	c.ok("consume F -g G")
	c.ok("apply -f - --yes")
	c.is("topic list", "writeQueues,perm", "2,rw 2,rw")
}
