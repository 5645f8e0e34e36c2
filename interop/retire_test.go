//go:build integration

package interop

import (
	"strings"
	"testing"

	"peregrine/wire"
)

// stopsAt expects a command that shows its progress to fail with want, and returns its output.
func (c commandLine) stopsAt(line, want string) string {
	c.Helper()
	out, errs, code := c.run(line)
	lines := strings.Split(strings.TrimSpace(errs), "\n")
	if code != 1 || !strings.Contains(lines[len(lines)-1], want) {
		c.Fatalf("%s: exit code %d, %s%s; want %q", line, code, out, errs, want)
	}
	return out
}

func TestRetireChecksFirst(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	const retire = "cluster retire p1 --yes --wait 0s"
	c.fails("cluster retire p3", "not registered")
	c.fails("cluster retire p1", "pass --yes")
	c.fails(retire+" --stopped", "still registered")
	c.ok("topic create T -q 1 -b p1 --type fifo")
	c.fails(retire, "topic T is only on p1")
	c.ok("topic create T -b p2 --perm r")
	c.fails(retire, "no other broker lets clients read and write topic T")
	c.ok("topic update T --perm rw")

	// The keys of the broker that stays would move too.
	c.ok("produce T a b -b p2")
	c.becomes("topic describe T", "messages", "2")
	c.fails(retire, "would break the order of topic T: it is writable on p2")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
	c.ok("topic update T --perm r")
	c.ok("consume T -g G --count 1")
	c.fails(retire, "group G has yet to consume 1 message")
	c.ok("consume T -g G")
	c.stopsAt(retire, "not finished")
	c.ok("topic update T --perm rw")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 4, "p2": 6})

	c.stopsAt(retire, "must store no message for 40s")
	c.fails("cluster retire p2 --yes", "the last broker name")
	c.fails("cluster retire p1 --undo", "would break the order")
	c.ok("topic update T --type normal")
	c.ok("cluster retire p1 --undo")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
}

func TestRetireListsWhatTheLagHides(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.ok("topic create T -q 2")
	c.ok("topic create C --attribute cleanup.policy=COMPACTION")
	for _, line := range []string{"produce T a -b p1 -q 0", "produce T a -b p2"} {
		c.ok(line)
	}
	c.becomes("topic describe T", "messages", "2")
	for _, line := range []string{"consume T -g G", "consume T -g Elsewhere -b p2", "produce T hidden -b p1 -q 1",
		"topic update T -b p1 -q 1 --yes", "produce T a -b p1 --delay 1h", "produce T a b -b p1 --delay-level 18",
		"produce C a -k k -b p1"} {
		c.ok(line)
	}
	c.becomes("cluster retire p1 --dry-run", "kind,group,count",
		"delayed,<nil>,2 timers,<nil>,1 compacted,<nil>,1 unread,Elsewhere,2 unread,G,1")
	c.is("cluster retire p1 --dry-run --discard C --discard T@Elsewhere", "kind", "delayed timers unread")
	awaitRoute(t, c.namesrv, "T", map[string]int32{"p1": 6, "p2": 6})
}

// The broker has no broker.conf in which a setting could be saved.
func TestRetirementSurvivesACrash(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	c := commandLine{T: t, namesrv: address(freePort(t))}
	newReplica(t, false, conf{"peregrine.namesrvListen": c.namesrv}).start()
	b := newReplica(t, false, conf{"brokerName": "b", "namesrvAddr": c.namesrv}).start()
	c.becomes("cluster", "broker", "b broker-a")
	c.fails("cluster retire broker-a", "also run all name servers")
	c.createTopic("T", 1)
	crashAndSend := func(perm int32) error {
		b.kill()
		awaitRoute(t, c.namesrv, "T", map[string]int32{"broker-a": 6})
		b.start()
		awaitRoute(t, c.namesrv, "T", map[string]int32{"broker-a": 6, "b": perm})
		_, err := b.call(wire.RequestSendMessageV2, SendHeader("T", 0, ""), "late")
		return err
	}
	c.stopsAt("cluster retire b --yes --wait 0s", "not finished")
	must(t, crashAndSend(4))

	const retire = "cluster retire b --yes --quiet-time 1ms --wait "
	c.stopsAt(retire+"500ms", "unread or pending")
	await(t, "the retirement", func() error {
		out, errs, _ := c.run(retire + "2s --discard T")
		return unless(strings.Contains(errs, "stop the nodes of b now"), "%s%s", out, errs)
	})
	if err := crashAndSend(0); err == nil || !strings.Contains(err.Error(), "retired") {
		t.Errorf("a send to a retired broker: %v", err)
	}

	// A message that is found after all makes the name readable again.
	c.stopsAt(retire+"0s", "a late message")
	c.becomes("consume T -g G", "body", "late")
	c.is("cluster retire b --dry-run", "kind", "")
	b.stop()
	c.becomes("cluster", "broker", "broker-a")
	c.fails(retire+"0s", "pass --stopped")
	c.fails("cluster retire broker-a", "broker b is down")
	c.is(retire+"0s --stopped", "action", "removed")
	c.ok("topic create U")
}
