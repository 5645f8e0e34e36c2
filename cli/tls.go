package cli

import (
	"peregrine/internal/tlsconfig"
	"peregrine/perf"
	"peregrine/wire/client"
)

// secured is what a process needs to secure its ports and its outgoing connections.
type secured struct {
	tls      *tlsconfig.Server // for every port but the replication port; nil if TLS is disabled
	security client.Security   // for every connection to a name server, broker or controller
}

// loadSecurity reads the certificates that the configuration names.
func (p *process) loadSecurity() (err error) {
	if err := p.cfg.CheckPeers(); err != nil {
		return err
	}
	// A proxy leaves access control to the brokers, so its credentials are the only sign of it.
	required := p.cfg.VerifiesPeers() || p.isProxy && (p.cfg.HasIdentity() || p.cfg.SignsWithoutIdentity())
	p.security.Peers, err = tlsconfig.NewPeers(p.cfg, required, p.logger)
	if err != nil {
		return err
	}
	p.security.Credentials.AccessKey, p.security.Credentials.SecretKey = p.cfg.InnerCredentials()
	p.tls, err = tlsconfig.NewServer(&p.cfg.TLSConfig, p.logger)
	if err == nil {
		p.tls = p.tls.WithPeers(p.security.Peers, p.logger)
		p.security.TLS, err = tlsconfig.Outgoing(&p.cfg.TLSConfig, p.logger)
	}
	return err
}

func (s *secured) registerTLS(r *perf.Registry) {
	r.Gauge("peregrine_tls_certificate_expiry_timestamp_seconds", "when tls.server.certPath expires; 0 without one",
		func() float64 { return float64(max(s.tls.NotAfter().Unix(), 0)) })
	r.Gauge("peregrine_node_certificate_expiry_timestamp_seconds", "when peregrine.nodeCertPath expires; 0 without one",
		func() float64 { return float64(max(s.security.Peers.NotAfter().Unix(), 0)) })
}
