package acl

import (
	"time"

	"peregrine/internal/message"
)

// ErrDate is the error of Rule.GRPC for a signature that may be right, but is not of a recent date.
// Compare with ==.
var ErrDate = refuse("x-mq-date-time is not a date within peregrine.grpcDateWindowSeconds of the broker's time; check the client's clock")

// dateLayouts are the forms of x-mq-date-time. The second is that of the Rust SDK. In the first,
// the Java, Go, Python and .NET SDKs write their local time, so the default window spans all zones.
var dateLayouts = [...]string{"20060102T150405Z", time.RFC3339Nano}

// isRecent reports whether text is a date at most window seconds from now. A gRPC signature covers
// nothing else. If any text would do, so would the signed text of any Remoting request.
//
// hot: 0 allocs while the text stays the same, and for the first layout.
func (v *Verifier) isRecent(text string, now message.Millis, window int64) bool {
	if text == "" || len(text) > len(time.RFC3339Nano) {
		return false
	}
	for i := 0; text != v.dateText; i++ {
		if i == len(dateLayouts) {
			return false
		}
		if date, err := time.Parse(dateLayouts[i], text); err == nil {
			v.dateText = text
			v.date = date.Unix()
		}
	}
	age := int64(now)/1000 - v.date
	return max(age, -age) <= window
}
