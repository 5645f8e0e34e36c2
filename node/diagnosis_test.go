package node

import (
	"testing"

	"peregrine/internal/testutil"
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
