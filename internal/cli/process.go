package cli

import (
	"errors"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"peregrine/internal/config"
	"peregrine/perf"
)

// ignoreSignals keeps a server running when its terminal or its log reader goes away.
func ignoreSignals() { signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE) }

// stopSignals returns the signals that request a clean shutdown.
func stopSignals() <-chan os.Signal {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	return signals
}

// startHTTP starts the HTTP server. An Apache configuration does not mention its port, so a
// conflict on the default port, as with two brokers on one host, is only a warning.
func startHTTP(cfg *config.Config, explicit bool, o perf.Options) (*perf.Server, error) {
	var on bool
	if o.Addr, on = cfg.HTTPAddr(); !on {
		o.Addr = perf.Off
	}
	web, err := perf.Start(o)
	if explicit || !errors.Is(err, syscall.EADDRINUSE) {
		return web, err
	}
	o.Logger.Warn("default HTTP port is in use; metrics and health checks are off", "addr", o.Addr, "hint", "set --http PORT")
	o.Addr = perf.Off
	return perf.Start(o)
}

func logLevel(cfg *config.Config) slog.Level {
	if cfg.LogDebug {
		return slog.LevelDebug
	}
	return slog.LevelInfo
}
