//go:build integration

package cluster

import (
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// stopsAt expects a command that shows its progress to fail with want, and returns its output.
func stopsAt(c interop.CommandLine, line, want string) string {
	c.Helper()
	out, errs, code := c.Try(line)
	lines := strings.Split(strings.TrimSpace(errs), "\n")
	if code != 1 || !strings.Contains(lines[len(lines)-1], want) {
		c.Fatalf("%s: exit code %d, %s%s; want %q", line, code, out, errs, want)
	}
	return out
}

func TestRetireChecksFirst(t *testing.T) {
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	const retire = "cluster retire p1 --yes --wait 0s"
	c.Fails("cluster retire p3", "not registered")
	c.Fails("cluster retire p1", "pass --yes")
	c.Fails(retire+" --stopped", "still registered")
	c.OK("topic create T -q 1 -b p1 --type fifo")
	c.Fails(retire, "topic T is only on p1")
	c.OK("topic create T -b p2 --perm r")
	c.Fails(retire, "no other broker lets clients read and write topic T")
	c.OK("topic update T --perm rw")

	// The keys of the broker that stays would move too.
	c.OK("produce T a b -b p2")
	c.Becomes("topic describe T", "messages", "2")
	c.Fails(retire, "would break the order of topic T: the topic is still writable on p2")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
	c.OK("topic update T --perm r")
	c.OK("consume T -g G --count 1")
	c.Fails(retire, "group G has yet to consume 1 message")
	c.OK("consume T -g G")
	stopsAt(c, retire, "not finished")
	c.OK("topic update T --perm rw")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 4, "p2": 6})

	stopsAt(c, retire, "must store no message for 40s")
	c.Fails("cluster retire p2 --yes", "the last broker name")
	c.Fails("cluster retire p1 --undo", "would break the order")
	c.OK("topic update T --type normal")
	c.OK("cluster retire p1 --undo")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
}

func TestRetireListsWhatTheLagHides(t *testing.T) {
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	c.OK("topic create T -q 2")
	c.OK("topic create C --attribute cleanup.policy=COMPACTION")
	for _, line := range []string{"produce T a -b p1 -q 0", "produce T a -b p2"} {
		c.OK(line)
	}
	c.Becomes("topic describe T", "messages", "2")
	// A queue can be hidden only while no group is waiting for its messages.
	for _, line := range []string{"produce T hidden -b p1 -q 1", "topic update T -b p1 -q 1 --yes",
		"consume T -g G", "consume T -g Elsewhere -b p2", "produce T a -b p1 --delay 1h", "produce T a b -b p1 --delay-level 18",
		"produce C a -k k -b p1"} {
		c.OK(line)
	}
	c.Becomes("cluster retire p1 --dry-run", "kind,group,count",
		"delayed,<nil>,2 timers,<nil>,1 compacted,<nil>,1 unread,Elsewhere,2 unread,G,1")
	c.Is("cluster retire p1 --dry-run --discard C --discard T@Elsewhere", "kind", "delayed timers unread")
	interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
}

// The broker has no broker.conf in which a setting could be saved.
func TestRetirementSurvivesACrash(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	c := interop.CommandLine{T: t, Namesrv: interop.Address(interop.FreeBrokerPort(t))}
	interop.NewReplica(t, false, interop.Conf{"peregrine.namesrvListen": c.Namesrv}).Start()
	b := interop.NewReplica(t, false, interop.Conf{"brokerName": "b", "namesrvAddr": c.Namesrv}).Start()
	c.Becomes("cluster", "broker", "b broker-a")
	c.Fails("cluster retire broker-a", "also run all name servers")
	c.CreateTopic("T", 1)
	crashAndSend := func(perm int32) error {
		b.Kill()
		interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"broker-a": 6})
		b.Start()
		interop.AwaitRoute(t, c.Namesrv, "T", map[string]int32{"broker-a": 6, "b": perm})
		_, err := b.Call(wire.RequestSendMessageV2, interop.SendHeader("T", 0, ""), "late")
		return err
	}
	stopsAt(c, "cluster retire b --yes --wait 0s", "not finished")
	interop.Must(t, crashAndSend(4))

	const retire = "cluster retire b --yes --quiet-time 1ms --wait "
	stopsAt(c, retire+"500ms", "unread or pending")
	interop.Await(t, "the retirement", func() error {
		out, errs, _ := c.Try(retire + "2s --discard T")
		return interop.Unless(strings.Contains(errs, "stop the nodes of b now"), "%s%s", out, errs)
	})
	if err := crashAndSend(0); err == nil || !strings.Contains(err.Error(), "retired") {
		t.Errorf("a send to a retired broker: %v", err)
	}

	// A message that is found after all makes the name readable again.
	stopsAt(c, retire+"0s", "a message has arrived late")
	c.Becomes("consume T -g G", "body", "late")
	c.Is("cluster retire b --dry-run", "kind", "")
	b.Stop()
	c.Becomes("cluster", "broker", "broker-a")
	c.Fails(retire+"0s", "pass --stopped")
	c.Fails("cluster retire broker-a", "broker b is down")
	c.Is(retire+"0s --stopped", "action", "removed")
	c.OK("topic create U")
}
