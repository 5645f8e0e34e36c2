//go:build integration

package interop

import (
	"os"
	"strings"
	"testing"
)

// cliApply shares its broker, which may be Apache's, so it prunes only in a dry run.
func cliApply(c commandLine) {
	c.stdin = `
topics: {applied: {queues: 2, type: fifo, attributes: {reserve.time: 48}}}
groups: {applied: {retries: 0, retryPolicy: '{"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000]}}'}}`
	c.is("apply -f - --dry-run", "action,kind", "create,group create,topic")
	c.is("apply -f -", "action,kind", "create,group create,topic")
	c.is("apply -f -", "action", "")
	c.is("group describe applied", "retries", "0")

	c.stdin = "topics: {applied: {type: FIFO, perm: r}}"
	c.fails("apply -f -", "pass --yes")
	c.is("apply -f - --yes", "difference", "[-attributes.reserve.time=48 +perm=r]")
	c.is("apply -f -", "action", "")

	c.stdin = c.ok("cluster export")
	c.is("apply -f - --prune --dry-run", "action,name", "")
}

func TestApplyToSeveralBrokers(t *testing.T) {
	t.Parallel()
	c := twoBrokers(t)
	c.stdin = "topics: {A: {brokers: {p1: {queues: 1}}, type: FIFO}, B: {queues: 2}}\ngroups: {G: {}}"
	c.is("apply -f -", "name,brokers", "G,[p1] G,[p2] A,[p1] B,[p1] B,[p2]")
	awaitRoute(t, c.namesrv, "A", map[string]int32{"p1": 6})
	c.ok("produce A m")
	c.becomes("topic describe A", "messages", "1")
	exported := c.ok("cluster export")

	for topic, want := range map[string]string{
		"A: {type: FIFO}":                        "would break the order",
		"B: {queues: 1}":                         "fewer would hide messages",
		"B: {writeQueues: 3}":                    "writeQueues exceeds queues",
		"B: {brokers: {p1: {}}}":                 "it has queues on p2 too",
		"C: {brokers: {p3: {}}}":                 "p3 is not registered",
		"B: {attributes: {queue.type: BatchCQ}}": "unchangeable",
		"p2: {}":                                 "the brokers manage",
	} {
		c.stdin = "groups: {New: {}}\ntopics: {" + topic + "}"
		c.fails("apply -f - --yes", want)
	}
	c.is("group list", "group", "G")

	c.ok("group update G --retries 3 -b p2")
	out, errs, code := c.run("cluster export")
	if code != 1 || out != "" || !strings.Contains(errs, "G on p2 differs from p1: +retries=3") {
		t.Errorf("an export of brokers that differ: exit code %d, %s%s", code, out, errs)
	}
	c.stdin = exported
	c.is("apply -f - --yes", "name,brokers,difference", "G,[p2],[-retries=3]")

	c.ok("topic update A --perm r")
	c.ok("consume A -g G")
	c.stdin = "topics: {A: {type: FIFO}}"
	c.is("apply -f - --yes", "brokers,difference", "[p2],[+queues=1 +type=FIFO] [p1],[-perm=r]")

	c.stdin = "topics: {B: {}}"
	c.is("apply -f - --yes", "action", "")
	c.fails("apply -f - --prune", "pass --yes")
	c.is("apply -f - --prune --yes", "action,name,difference", "delete,A,[with 1 message]")
	c.is("topic list", "topic", "B B")
	c.is("group list", "group", "G")
}

func TestApplyTheDocumentedFileToALockedDownNode(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 1)
	write := func(name, text string) { must(t, os.WriteFile(k.dir+"/"+name, []byte(text), 0o600)) }
	write("none.yaml", "topics: {}\ngroups: {}\nusers: {admin: {super: true}}\nquotas: {}")
	k.run("apply -f none.yaml --prune --yes", "made 3 changes")

	example := findBlock(t, "operate/definitions.md", "topics:").text
	write("cluster.yaml", example)
	k.run("apply -f cluster.yaml; test $? = 1", "nothing was changed")
	write("billing-password", "a-password-of-billing\n")
	k.run("apply -f cluster.yaml", "made 4 changes")
	k.run("apply -f cluster.yaml", "no changes")
	k.run("produce orders paid", "")
	const consume = "consume orders -g billing --access-key billing --secret-key-file billing-password"
	k.run(consume, "paid")

	k.run("cluster export > export.yaml && ! grep -i password export.yaml && cat export.yaml", "10485760")
	k.run("apply -f export.yaml --prune", "no changes")
	write("cluster.yaml", strings.Replace(example, "topic:orders", "topic:other", 1))
	k.run("apply -f cluster.yaml --yes", "made 1 change")
	k.run(consume+"; test $? = 1", "code 16")

	write("self.yaml", "users: {admin: {}}")
	k.run("apply -f self.yaml --yes; test $? = 1", "could lock itself out")
	write("self.yaml", "users: {}")
	k.run("apply -f self.yaml --prune --yes; test $? = 1", "the user of this command")
	k.run("apply -f none.yaml --prune --yes", "made 4 changes")
	k.run("apply -f none.yaml --prune", "no changes")
}
