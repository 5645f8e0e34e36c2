package frontend

import (
	"testing"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
)

// A delay lasts a second at most, so a test over sockets would depend on the machine's speed.
func TestDelayedResponsesLeaveRoomForAnotherUser(t *testing.T) {
	c := &Conn{Loop: new(Loop)}
	c.Loop.server = &Server{delayed: budget.Limited(16 * delayedBytes).Open(budget.DelayedSends)}
	later := message.SteadyNanos(time.Now().Add(time.Hour))
	delays := func(user string) bool {
		return c.delayResponse(&gatedSend{owner: account.User(user), since: later}, nil)
	}
	for i := 0; delays("greedy"); i++ {
		if i == 16 {
			t.Fatal("greedy has met no limit")
		}
	}
	if !delays("modest") {
		t.Error("the connection of modest is left unread")
	}
}
