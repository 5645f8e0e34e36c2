//go:build full

package clients

import (
	"path/filepath"
	"testing"

	"peregrine/interop"
)

// startRetries starts the consumers of Retries.java, and creates their topic.
func startRetries(t *testing.T) *consumerRun {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "retries", Values: interop.Conf{"enableMixedMessageType": "true"}},
		true).(*interop.Peregrine)
	remoting := interop.Need(t, "retries", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	sdk := interop.Need(t, "retries", func() (string, error) { return interop.Tools.SDKJars("5.2.2") })
	r := newConsumerRun(t, broker.NameServer())
	r.admin("topic create orders --queues 1")
	r.launch(sdk+":"+remoting, filepath.Join(interop.Tools.Root, "java", "Retries.java"), broker.NameServer(), broker.GRPCAddr())
	return r
}

// awaitSuccess waits until a group has processed a message once. It may have failed it before.
func (r *consumerRun) awaitSuccess(group, body string) {
	r.t.Helper()
	r.expect(group+" orders", true, "failed-"+body, body)
	r.expectOutput("group lag "+group, "total lag: 0")
}

func TestDeadLettersReturnToTheirGroupAlone(t *testing.T) {
	r := startRetries(t)
	r.admin("group create plain --retries 0")
	r.admin("group create fifo --retries 0 --orderly")
	failing := map[string]string{"plain": "grpc", "fifo": "grpc", "locking": "orderly"}
	for group, kind := range failing {
		r.do("fail %s", group)
		r.do("%s %s", kind, group)
	}
	r.do("grpc healthy")
	id := interop.CommandLine{T: t}.Fields(r.admin("produce orders m --json"), "id")
	for group := range failing {
		r.expectOutput("dlq list", group+" 1 1")
		r.do("fix %s", group)
		r.admin("dlq redrive " + group + " --yes")
		r.awaitSuccess(group, "m")
	}
	r.expect("healthy orders", false, "m")

	r.admin("message redeliver orders " + id + " healthy --yes")
	r.expect("healthy orders", false, "m", "m")
	r.expect("plain orders", false, "failed-m", "m")
}

// The first retry is due after 10 s, which leaves the time to stop each consumer before it.
func TestRetriesFollowTheirGroup(t *testing.T) {
	r := startRetries(t)
	changes := map[string][2]string{"toGRPC": {"remoting", "grpc"}, "toRemoting": {"grpc", "remoting"}, "toOrdered": {"grpc", "grpc"}}
	for group, kinds := range changes {
		r.do("fail %s", group)
		r.do("%s %s", kinds[0], group)
	}
	r.admin("produce orders m")
	for group := range changes {
		r.expect(group+" orders", true, "failed-m")
		r.do("stop %s", group)
	}

	// Until then a new member would get the message itself, from the committed offset.
	r.expectOutput("group lag toGRPC", "%RETRY%toGRPC ")
	r.expectOutput("group lag toRemoting", "%RETRY%toRemoting_orders ")
	r.expectOutput("group lag toOrdered", "%RETRY%toOrdered_orders ")
	r.admin("group update toOrdered --orderly")
	for group, kinds := range changes {
		r.do("fix %s", group)
		r.do("%s %s", kinds[1], group)
	}
	for group := range changes {
		r.awaitSuccess(group, "m")
	}
}
