package cli

import (
	"strings"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// values runs a command, and returns one field of each object that it prints, separated by spaces.
func (s *testServer) values(line, field string) string {
	s.t.Helper()
	var stdout, stderr strings.Builder
	args := append(strings.Fields(line), "-n", s.nameServer, "--template", "{{."+field+"}}")
	if code := Main("", args, &stdout, &stderr); code != exit.OK {
		s.t.Fatalf("%s: exit code %d: %s", line, code, &stderr)
	}
	return strings.Join(strings.Fields(stdout.String()), " ")
}

func (s *testServer) awaitValues(line, field, want string) {
	s.t.Helper()
	testutil.Eventually(s.t, line+" prints "+want, func() bool {
		code, _ := s.run(line)
		return code == exit.OK && s.values(line, field) == want
	})
}

// makeLetter sends a message to orders, makes it a dead letter of billing, and returns its id.
func (s *testServer) makeLetter(arguments string) (id string) {
	s.t.Helper()
	offsetID := s.values("produce orders "+arguments, "offsetId")
	_, at, err := message.ParseOffsetMsgID([]byte(offsetID))
	s.check(err)
	s.call(wire.RequestConsumerSendMsgBack, wire.ConsumerSendMsgBackRequestHeader{Offset: int64(at), Group: "billing", DelayLevel: -1}, "")
	return s.values("message id orders "+offsetID, "id")
}

func (s *testServer) createOrdersAndBilling(queues string) {
	s.t.Helper()
	s.expect("topic create orders -q "+queues, exit.OK, "created")
	s.expect("group create billing --topic orders", exit.OK, "created")
}

func TestDeadLettersAreSelectedByFilters(t *testing.T) {
	t.Parallel()
	s := startServer(t, "enablePropertyFilter=true")
	s.createOrdersAndBilling("1")
	var ids []string
	for _, arguments := range []string{"a -t new", "b -t paid", "c -t new -k order-3", "d -t paid -p n=4", "e -t new -p n=5", "f -t new"} {
		ids = append(ids, s.makeLetter(arguments))
	}
	s.awaitValues("dlq list billing", "body", "a b c d e f")
	for filter, want := range map[string]string{
		"--tag paid": "b d", "--tag new --count 2": "a c", "--key order-3": "c", "--sql n>4": "e", "--from 1 --to 3": "b c",
		"--from 1h --tag paid": "b d", "--to 1h": "", "--id " + ids[5]: "f",
	} {
		testutil.Equal(t, "the letters for "+filter, s.values("dlq list billing "+filter, "body"), want)
	}
	s.expect("dlq list --tag paid", exit.Usage, "need a GROUP")
	s.expect("dlq skip billing --tag= --yes", exit.Usage, "must not be empty")
	s.expect("dlq skip billing --tag other --yes", exit.Failed, "no pending dead letters that pass the filters")
	s.expect("dlq skip billing --yes --id other --id "+ids[0], exit.Failed, `no pending dead letter "other"`)
	s.expect("dlq redrive billing --tag paid", exit.Failed, "this would deliver 2 dead letters")

	// The letters that a filter leaves out stay pending, and the others are pending nowhere.
	testutil.Equal(t, "the redrive", s.values("dlq redrive billing --tag paid --yes", "outcome"), "sent sent")
	testutil.Equal(t, "the skip", s.values("dlq skip billing --yes --id "+ids[4], "outcome"), "skipped")
	testutil.Equal(t, "the pending letters", s.values("dlq list billing", "body"), "a c f")
	testutil.Equal(t, "their count", s.values("dlq list", "pending"), "3")
	testutil.Equal(t, "the broker's count", s.values("group why billing", "deadLetters"), "3")
	testutil.Equal(t, "all letters", s.values("dlq list billing --all", "body"), "a b c d e f")

	testutil.Equal(t, "the oldest two", s.values("dlq redrive billing --count 2 --yes", "id"), ids[0]+" "+ids[2])
	testutil.Equal(t, "the last letter", s.values("dlq redrive billing --yes", "id"), ids[5])
	s.awaitValues("consume %RETRY%billing_orders", "body", "b d a c f")
	testutil.Equal(t, "the broker's count at the end", s.values("group why billing", "deadLetters"), "0")

	// The next mark takes the place of a mark that the offset has passed.
	s.makeLetter("g")
	s.makeLetter("h -k order-8")
	s.awaitValues("dlq list billing", "body", "g h")
	s.expect("dlq skip billing --key order-8 --yes", exit.OK, "skipped")
	testutil.Equal(t, "the letters after a later skip", s.values("dlq list billing", "body"), "g")
}

func TestMarksOfDeadLettersSurviveARestartAndEndWithTheirGroup(t *testing.T) {
	t.Parallel()
	store := t.TempDir()
	t.Run("before the restart", func(t *testing.T) {
		s := startServerIn(t, store)
		s.createOrdersAndBilling("1")
		s.makeLetter("a")
		id := s.makeLetter("b")
		s.awaitValues("dlq list billing", "body", "a b")
		s.expect("dlq skip billing --yes --id "+id, exit.OK, "skipped")
	})
	s := startServerIn(t, store)
	s.awaitValues("dlq list billing", "body", "a")

	s.expect("group delete billing --yes", exit.OK, "deleted")
	s.expect("group create billing --topic orders", exit.OK, "created")
	s.makeLetter("c")
	s.makeLetter("d")
	s.makeLetter("e")
	s.awaitValues("dlq list billing", "body", "c d e")
	s.expect("dlq skip billing --yes --count 1", exit.OK, "skipped")
	testutil.Equal(t, "the letters of the new group", s.values("dlq list billing", "body"), "d e")
}
