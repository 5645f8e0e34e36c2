package node

import (
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestCommandsShowTheFactsOfAGroup(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createTopics("T")
	s.join("one", "g", "T", "paid")
	testutil.Contains(t, "group why", s.run("group why g"), "Cannot tell", "DELIVERED", "paid")
	s.join("two", "g", "T", "refund")
	members := s.run("group members g --template {{.clientId}}={{.subscriptions.T}}")
	testutil.Contains(t, "group members", members, "one=paid", "two=refund")
}

func TestGroupMembersShowsTheModelOfEachMember(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createTopics("T")
	const line = "group members g --template {{.clientId}}={{.model}}"
	s.join("one", "g", "T", "*")
	s.do(s.dial(), client.Request{Code: wire.RequestHeartBeat, Body: wire.EncodeBody(wire.HeartbeatData{ClientID: "two",
		ConsumerDataSet: []wire.ConsumerData{{GroupName: "g", MessageModel: wire.ModelBroadcasting}}})})
	testutil.Contains(t, "after a broadcasting member's heartbeat", s.run(line), "one=clustering", "two=broadcasting")
	s.join("three", "g", "T", "*")
	testutil.Contains(t, "after a clustering member's heartbeat", s.run(line), "one=clustering", "two=broadcasting")
}

func TestHealthSaysOKOnlyForAGroupThatConsumes(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.diagnosisWindowMs=1000")
	s.createTopics("T")
	s.createGroup("refused")
	s.join("one", "idle", "T", "*")
	s.join("two", "mistyped", "Absent", "*")

	s.awaitUnhealthy("--group refused", "it has no members")
	s.awaitUnhealthy("--group mistyped", "topics that do not exist, such as Absent")
	const health = "health --max-disk 100 --template {{.check}}={{.detail}} "
	s.awaitCommand(health+"--group idle", "warning=Cannot tell", "it is idle")
	s.commit("refused", "T", 0, 0)
	s.awaitCommand(health+"--group refused --max-lag 0", "group=lag 0", "warning=Cannot tell")

	var offset int64
	testutil.Eventually(t, "a group that is seen to consume", func() bool {
		s.send("T", 0, "m")
		s.do(s.conn, pullRequest("idle", "T", 0, offset, 1))
		offset++
		s.commit("idle", "T", 0, offset)
		out, err := s.command(health + "--group idle")
		return err == nil && strings.Contains(out, "group=Messages are being consumed")
	})
}
