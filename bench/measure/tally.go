package measure

import (
	"cmp"
	"fmt"
	"strings"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/wire"
)

// Client-side failures use negative codes.
const (
	CodeConnectionLost = -1 // the connection closed before the response
	CodeNoResponse     = -2 // still pending at the end of the drain
	codeOther          = -3 // the table of distinct codes is full
	CodeCallFailed     = -4 // a gRPC call has ended without one of RocketMQ's codes
)

// Tally counts errors by code in fixed space, and keeps the first remark of each code as an
// example.
type Tally struct {
	rows [errorCodesMax]TallyRow
	n    int
}

type TallyRow struct {
	Code   int32
	Count  uint64
	Remark string
}

// Add counts n errors. remark is copied the first time that its code is seen.
func (t *Tally) Add(code int32, n uint64, remark []byte) {
	for i := range t.rows[:t.n] {
		if t.rows[i].Code == code {
			t.rows[i].Count += n
			return
		}
	}
	if t.n >= len(t.rows)-1 && code != codeOther {
		t.Add(codeOther, n, remark)
		return
	}
	t.rows[t.n] = TallyRow{Code: code, Count: n, Remark: string(remark[:min(len(remark), RemarkBytesMax)])}
	t.n++
}

// All returns a row for each code.
func (t *Tally) All() []TallyRow { return t.rows[:t.n] }

// Sum returns the count of all codes.
func (t *Tally) Sum() (n uint64) {
	for _, r := range t.rows[:t.n] {
		n += r.Count
	}
	return n
}

func (t *Tally) Merge(from *Tally) {
	for _, r := range from.rows[:from.n] {
		t.Add(r.Code, r.Count, []byte(r.Remark))
	}
}

// CodeName returns the name of an error code. The names are keys in the JSON report.
func CodeName(code int32) string {
	switch code {
	case CodeConnectionLost:
		return "connection lost"
	case CodeNoResponse:
		return "no response"
	case codeOther:
		return "other codes"
	case CodeCallFailed:
		return "gRPC call failed"
	}
	name := cmp.Or(wire.ResponseCode(code).Name(), pb.Code_name[code])
	return strings.TrimSpace(fmt.Sprint(code, " ", name))
}
