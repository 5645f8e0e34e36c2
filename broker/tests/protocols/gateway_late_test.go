package protocols

import (
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
	"peregrine/wire/client"
)

// The deadline is exact, whatever has delayed the request, and its connection stays open.
func TestAChangeIsRefusedAfterItsDeadline(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		master, slave := Start(t, AsGRPCReplica()).Pair()
		tool := Dial(t, slave.Addr, wire.EncodingJSON)
		deleteBy := func(deadline string) (now wire.ClockTime) {
			cmd := tool.Call(DeletionOfT.Code, struct {
				Topic    string `wire:"topic"`
				Deadline string `wire:"deadline"`
			}{"T", deadline}, nil)
			text, _ := cmd.GetExt("clock")
			now, ok := wire.ParseClockTime(string(text))
			if !ok || master.Monitor().Topic("T") == nil {
				t.Fatalf("the deadline %s got code %d %s", deadline, cmd.Code, cmd.Remark)
			}
			return now
		}
		now := deleteBy(wire.DeadlineUnknown)
		time.Sleep(20 * time.Millisecond)
		deleteBy(wire.ClockTime{ID: now.ID, Millis: now.Millis + 10}.String())
		deleteBy(wire.ClockTime{ID: "another", Millis: now.Millis + 1e9}.String())

		command := client.New(Dial(t, slave.Addr, wire.EncodingJSON).Conn, client.Options{})
		defer command.Close()
		if cmd, err := command.DoInTime(t.Context(), DeletionOfT); err != nil || cmd.Code != 0 || master.Monitor().Topic("T") != nil {
			t.Errorf("a deletion in time: %+v, %v", cmd, err)
		}
	})
}
