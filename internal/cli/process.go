package cli

import (
	"io"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/perf"
)

// startProcess prepares the process to run a server and returns its log.
func startProcess(stderr io.Writer, cfg *config.Config) *perf.Log {
	signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE) // outlive the terminal and the log reader
	level := slog.LevelInfo
	if cfg.LogDebug {
		level = slog.LevelDebug
	}
	log := perf.NewLog(stderr, level)
	if _, err := sysio.RaiseNoFile(); err != nil {
		log.Warn("cannot raise the open file limit", "err", err)
	}
	budget.LimitHeap()
	return log
}

// stopSignals returns the signals that request a clean shutdown.
func stopSignals() <-chan os.Signal {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	return signals
}
