package cli

import (
	"log/slog"

	"peregrine/internal/config"
	"peregrine/internal/tlsconfig"
	"peregrine/perf"
	"peregrine/wire/client"
)

// secured is what a process needs to secure its ports and its outgoing connections.
type secured struct {
	tls      *tlsconfig.Server // for every port but the replication port; nil if TLS is disabled
	security client.Security   // for every connection to a name server, broker or controller
}

// loadSecurity reads the certificates that cfg names.
func loadSecurity(cfg *config.Config, logger *slog.Logger) (s secured, err error) {
	s.security.Credentials.AccessKey, s.security.Credentials.SecretKey = cfg.InnerCredentials()
	s.tls, err = tlsconfig.NewServer(&cfg.TLSConfig, logger)
	if err == nil {
		s.security.TLS, err = tlsconfig.Outgoing(&cfg.TLSConfig, logger)
	}
	return s, err
}

func (s *secured) registerTLS(r *perf.Registry) {
	r.Gauge("peregrine_tls_certificate_expiry_timestamp_seconds", "when tls.server.certPath expires; 0 without one",
		func() float64 { return float64(max(s.tls.NotAfter().Unix(), 0)) })
}
