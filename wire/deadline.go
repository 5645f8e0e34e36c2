package wire

import (
	"crypto/rand"
	"strconv"
	"strings"
	"time"
)

// A change must not take effect after its sender has given up: by then an operator may have made
// another one, which it would undo. It can wait for long in the socket of a frozen process, in a
// queue or in the network, and no two machines agree on the time. So peregrine's commands state
// their deadline on the clock of the server that makes the change:
//
//  1. The command sends the change with DeadlineField set to DeadlineUnknown.
//  2. The server refuses it, and names its clock and the time on it, say "K3X:5000".
//  3. The command has 2 s left, so it repeats the change with "K3X:7000".
//
// That is too early by the travel time of the rejection, and never too late. A node that forwards
// the change has no part in this. If the master is another one by then, it refuses and names its
// own clock. Apache RocketMQ ignores the field, and makes the change in step 1.
const (
	DeadlineField   = "deadline"
	DeadlineUnknown = "?"
)

// ErrLate refuses a change that has had no effect.
var ErrLate = NewError(ResponseServiceNotAvailable, "the request has waited for so long that its sender may have given up; "+
	"it had no effect, so try again")

// HasDeadline reports whether the sender has set DeadlineField.
func (c *Command) HasDeadline() bool {
	_, has := c.GetExt(DeadlineField)
	return has
}

// ClockHeader is the header of the rejection in step 2.
type ClockHeader struct {
	Clock string `wire:"clock"` // "ID:MILLISECONDS"
}

// Clock is a server's monotonic clock. It is immutable.
type Clock struct {
	id    string
	start time.Time
}

// NewClock returns a clock that no other server has.
func NewClock() Clock { return Clock{id: rand.Text(), start: time.Now()} }

// Rejection returns the response to a request whose deadline has passed or is not on this clock. It
// returns nil if the request is in time, or has no deadline.
func (k Clock) Rejection(request *Command) *Reply {
	text, has := request.GetExt(DeadlineField)
	if !has {
		return nil
	}
	now := ClockTime{ID: k.id, Millis: time.Since(k.start).Milliseconds()}
	if deadline, ok := ParseClockTime(string(text)); ok && deadline.ID == now.ID && now.Millis < deadline.Millis {
		return nil
	}
	return &Reply{Code: ErrLate.Code, Remark: ErrLate.Remark, Header: ClockHeader{Clock: now.String()}}
}

// ClockTime is a time on the Clock with an id.
type ClockTime struct {
	ID     string
	Millis int64
}

// ParseClockTime is the inverse of ClockTime.String.
func ParseClockTime(text string) (t ClockTime, ok bool) {
	id, number, _ := strings.Cut(text, ":")
	millis, err := strconv.ParseInt(number, 10, 64)
	return ClockTime{ID: id, Millis: millis}, err == nil
}

func (t ClockTime) String() string { return t.ID + ":" + strconv.FormatInt(t.Millis, 10) }
