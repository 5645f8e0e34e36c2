package cli

import (
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestPendingTimerIsReadAndCanceled(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("1")
	wrong := s.values("produce orders wrong --delay 4s", "id")
	// The key of this timer is the id of the other, which must not confuse the two.
	right := s.values("produce orders right --delay 4s --key "+wrong, "id")
	s.awaitValues("message timers orders", "id", wrong+" "+right)

	s.expect("message id orders "+wrong, exit.OK, "it is a timer that is due at 20")
	testutil.Equal(t, "the body", s.values("message id orders "+wrong, "body"), "wrong")
	s.expect("message cancel orders "+wrong, exit.Failed, "so that no consumer ever receives it")
	s.expect("message commit orders --yes "+wrong, exit.Failed, "has no open transaction")
	s.expect("message cancel orders --yes "+wrong, exit.OK, "canceled message "+wrong+" on broker-a")

	s.awaitValues("message timers orders", "id", right)
	s.expect("message cancel orders --yes "+wrong, exit.Failed, "has no pending timer")
	s.expect("message id orders "+wrong, exit.Failed, "has no message")
	s.awaitValues("consume orders", "body", "right")
}

// beginTransaction sends a half message to orders, whose id and body are both id.
func (s *testServer) beginTransaction(id string) {
	s.t.Helper()
	h := &wire.SendMessageHeader{ProducerGroup: []byte("shop"), Topic: []byte("orders"), DefaultTopic: []byte(wire.AutoCreateTopic),
		SysFlag: message.SysFlagTransactionPrepared, Properties: []byte("UNIQ_KEY\x01" + id + "\x02TRAN_MSG\x01true\x02PGROUP\x01shop\x02")}
	s.do(s.conn, client.Send(h, []byte(id)))
}

func TestOpenTransactionIsReadAndEnded(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createOrdersAndBilling("1")
	for _, id := range []string{"unpaid", "paid", "open"} {
		s.beginTransaction(id)
	}
	s.awaitValues("message transactions orders", "id", "unpaid paid open")

	s.expect("message id orders paid", exit.OK, "an open transaction of producer group shop")
	s.expect("message commit orders paid", exit.Failed, "so that consumers receive it")
	s.expect("message cancel orders paid --yes", exit.Failed, "has no pending timer")
	s.expect("message rollback orders unpaid --yes", exit.OK, "rolled back message unpaid")
	s.expect("message commit orders paid --yes", exit.OK, "committed message paid")

	s.expect("message commit orders unpaid --yes", exit.Failed, "has no open transaction")
	s.expect("message commit orders paid --yes", exit.Failed, "has no open transaction")
	testutil.Equal(t, "the open transactions", s.values("message transactions orders", "id"), "open")
	s.awaitValues("consume orders", "body", "paid")
}

func TestCancelingATimerNeedsUpdateAndPub(t *testing.T) {
	t.Parallel()
	s := startServer(t, "authenticationEnabled=true", "authorizationEnabled=true",
		`initAuthenticationUser={"username":"root","password":"a-long-secret"}`)
	password := filepath.Join(t.TempDir(), "password")
	s.check(os.WriteFile(password, []byte("a-long-secret"), 0o600))
	as := " --secret-key-file " + password + " --access-key "
	s.expect("topic create orders -q 1"+as+"root", exit.OK, "created")
	id := s.values("produce orders later --delay 1h"+as+"root", "id")
	s.awaitValues("message timers orders"+as+"root", "id", id)
	for user, actions := range map[string]string{"reader": "get,update", "producer": "get,pub", "operator": "get,pub,update"} {
		s.expect("user create "+user+" --password-file "+password+as+"root", exit.OK, "")
		s.expect("acl grant "+user+" topic:orders -a "+actions+as+"root", exit.OK, "")
	}

	s.expect("message id orders "+id+as+"reader", exit.Failed, "no permission")
	s.expect("message id orders "+id+as+"producer", exit.OK, "later")
	s.expect("message cancel orders --yes "+id+as+"reader", exit.Failed, "no permission")
	s.expect("message cancel orders --yes "+id+as+"producer", exit.Failed, "no permission")
	s.expect("message cancel orders --yes "+id+as+"operator", exit.OK, "canceled")
}
