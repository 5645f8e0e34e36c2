package message

import "testing"

func TestACopyLosesOnlyTheBrokersTimerProperties(t *testing.T) {
	for name, want := range map[string]bool{"TIMER_OUT_MS": true, "TIMER_DELAY_SEC": true, "TIMER_DEL_UNIQKEY": true, "TIMER_mine": false} {
		if got := IsStaleProperty([]byte(name)); got != want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
