package node

import (
	"net/http"
	"testing"

	"peregrine/internal/testutil"
)

func TestASeekAddsATopicToAGroupOnlyOnRequest(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true")
	s.createTopics("A", "B", "C", "D", "E")
	s.createGroup("g")
	s.awaitCommand("topic describe E")
	topicsOf := func(group string) string { return s.api("subscriptions?group="+group, "topic") }

	s.run("group seek g A B --to end --yes") // chooses the start of a new group
	s.awaitError("group seek g A C --to end --yes", "group g does not consume topic C")
	s.change("seek", `{"group":"g","topic":"C","to":"end","confirmed":true}`, http.StatusBadRequest, "does not consume topic C")
	testutil.Equal(t, "the topics after the rejections", topicsOf("g"), "A, B")
	s.run("group seek g C --to end --add-topic --yes")
	s.change("seek", `{"group":"g","topic":"D","to":"end","addTopic":true,"confirmed":true}`, http.StatusOK, "")
	testutil.Equal(t, "the topics on request", topicsOf("g"), "A, B, C, D")

	// The member has dropped A, and has no offset in E yet.
	s.join("member", "g", "E", "*")
	s.run("group seek g A E --to end --yes")
	s.join("other member", "young", "E", "*")
	s.awaitError("group seek young A --to end --yes", "group young does not consume topic A")
}

func TestAnImpossibleDateIsRefused(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true")
	s.fillTopicAndGroup()
	for _, date := range []string{"2027-02-29", "2027-04-31T08:00", "2027-02-31T08:00:00Z", "2027-01-01T25:00"} {
		for _, line := range []string{"consume T --from", "topic export T --from", "group seek g -y --to", "message key T k --from"} {
			s.awaitError(line+" "+date, "a time such as")
		}
		s.change("seek", `{"group":"g","to":"`+date+`"}`, http.StatusBadRequest, "a time such as")
		testutil.Contains(t, "a search", s.api("messages?topic=T&from="+date, "text"), "400 invalid start")
	}
}
