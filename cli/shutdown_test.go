package cli

import (
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/exit"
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
	code, err := stopWithin(time.Millisecond, func() (int, error) {
		<-t.Context().Done()
		return exit.OK, nil
	})
	if code != exit.NotClean || err == nil {
		t.Errorf("exit code %d, %v", code, err)
	}
}
