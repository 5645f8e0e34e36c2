package grpc

import (
	"testing"

	"peregrine/broker/pop"
)

func TestVersionsOfSDKsAreComparedAsNumbers(t *testing.T) {
	for version, want := range map[string]bool{
		"1.0.8": true, "5.0": true, "5.0.1-rc1": true, "5.0.2": true,
		"5.0.3": false, "5.0.10": false, "5.1.0": false, "10.0.0": false, "": false, "unknown": false,
	} {
		if got := lacksIllegalPollingTime(version); got != want {
			t.Errorf("version %q counts as older than 5.0.3: %v, want %v", version, got, want)
		}
	}
}

// Only the job that encodes a result owns it. Otherwise the loop may still be reading the result.
func TestDiscardedJobReleasesTheResultThatItEncodes(t *testing.T) {
	for _, encoding := range []bool{true, false} {
		r := &receiver{encoding: encoding}
		r.pop.Result.Messages = make([]pop.Message, 1)
		discarded := &job{call: &call{receiver: r}}
		discarded.ReleaseViews()
		if isReleased := len(r.pop.Result.Messages) == 0; isReleased != encoding {
			t.Errorf("with encoding=%v, the result is released: %v", encoding, isReleased)
		}
	}
}
