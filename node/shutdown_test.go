package node

import (
	"testing"
	"time"

	"peregrine/internal/config"
)

func TestHandOverExtendsTheShutdown(t *testing.T) {
	var cfg config.Config
	cfg.DrainMs = 5000
	plain := shutdownLimit(&cfg)
	if cfg.TimerHandOver = true; plain != 25*time.Second || shutdownLimit(&cfg) < time.Hour {
		t.Errorf("%v without a handover, %v with one", plain, shutdownLimit(&cfg))
	}
}

func TestStuckShutdownIsAbandoned(t *testing.T) {
	failure, err := stopWithin(time.Millisecond, func() (Failure, error) {
		<-t.Context().Done()
		return NoFailure, nil
	})
	if failure != ShutdownFailure || err == nil {
		t.Errorf("failure %d, %v", failure, err)
	}
}
