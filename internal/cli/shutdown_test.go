package cli

import (
	"testing"
	"time"

	"peregrine/internal/cli/exit"
)

func TestStuckShutdownIsAbandoned(t *testing.T) {
	code, err := stopWithin(time.Millisecond, func() (int, error) {
		<-t.Context().Done()
		return exit.OK, nil
	})
	if code != exit.NotClean || err == nil {
		t.Errorf("exit code %d, %v", code, err)
	}
}
