package remoting

import (
	"fmt"
	"testing"

	"peregrine/broker/front/remoting/processor"
)

// FuzzExtraInfo checks that a handle which parses is the one that its first four fields spell.
func FuzzExtraInfo(f *testing.F) {
	f.Add("0 1795984522433 10000 0 0 broker-a 0 0")
	f.Add("7 1 1 999 ")
	f.Add("\x00")
	f.Fuzz(func(t *testing.T, text string) {
		h, ok := parseExtraInfo(text)
		if !ok {
			return
		}
		var start, popTime, invisible, reviveQueue int64
		if _, err := fmt.Sscanf(text, "%d %d %d %d", &start, &popTime, &invisible, &reviveQueue); err != nil {
			t.Fatalf("%q is accepted: %v", text, err)
		}
		if int64(h.PopTime) != popTime || int64(h.Invisible) != invisible || h.Ordered != (reviveQueue == processor.OrderedReviveQueue) {
			t.Errorf("%q gives %+v", text, h)
		}
	})
}
