package doctor

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"time"

	"peregrine/internal/tlsconfig"
	"peregrine/wire"
	"peregrine/wire/client"
)

// expiresSoon is how long before its end a certificate is reported.
const expiresSoon = 14 * 24 * time.Hour

// checkTLS reads the certificates and sets d.security.
func (d *doctor) checkTLS() {
	const check = "TLS"
	quiet := slog.New(slog.DiscardHandler)
	server, err := tlsconfig.NewServer(&d.cfg.TLSConfig, quiet)
	if err == nil {
		d.security.TLS, err = tlsconfig.Outgoing(&d.cfg.TLSConfig, quiet)
	}
	mode, end := d.cfg.TLSServerMode, server.NotAfter()
	switch {
	case err != nil:
		d.add(check, fail, err.Error(), "correct the file or the setting")
	case server == nil:
		d.add(check, ok, mode, "")
	case end.IsZero():
		d.add(check, ok, mode+", with a self-signed certificate", "")
	case time.Until(end) < expiresSoon:
		d.add(check, warn, mode+"; the certificate is valid only until "+end.Format(time.DateOnly), "replace its files")
	default:
		d.add(check, ok, mode+"; the certificate is valid until "+end.Format(time.DateOnly), "")
	}
}

// checkIdentity reads the cluster secret and the node certificate, and completes d.security.
func (d *doctor) checkIdentity() {
	const check = "node identity"
	peers, err := tlsconfig.NewPeers(d.cfg, d.cfg.VerifiesPeers(), slog.New(slog.DiscardHandler))
	d.security.Peers = peers
	if err != nil {
		d.add(check, fail, err.Error(), "correct the file or the setting")
	} else if end := peers.NotAfter(); !end.IsZero() && time.Until(end) < expiresSoon {
		d.add(check, warn, "the node certificate is valid only until "+end.Format(time.DateOnly), "replace its files")
	}
}

// checkPrivacy reports a store that an older version or Apache RocketMQ created with wider
// permissions.
func (d *doctor) checkPrivacy() {
	dir := d.cfg.CommitLogDir()
	for _, path := range []string{d.cfg.StorePathRootDir, dir} {
		if info, err := os.Stat(path); err != nil || info.Mode()&0o001 == 0 {
			return
		}
	}
	d.add("permissions", warn, "other users of this machine may be able to read the messages in "+dir,
		"chmod o-rwx "+d.cfg.StorePathRootDir+" "+dir)
}

// askNameServer sends a request as the broker would, with its identity or certificate.
func (d *doctor) askNameServer(addr string) error {
	ctx, cancel := context.WithTimeout(context.Background(), dialTimeout)
	defer cancel()
	conn, err := d.security.ForNodes().Dial(ctx, addr, wire.EncodingJSON)
	if err != nil {
		return fmt.Errorf("%s: %w", addr, err)
	}
	defer conn.Close()
	const code = wire.RequestGetBrokerClusterInfo
	response, err := conn.Do(client.Request{Code: code}, dialTimeout)
	if err == nil {
		err = client.Check(code, response)
	}
	if err != nil {
		return fmt.Errorf("%s accepts connections but does not serve a request: %w", addr, err)
	}
	return nil
}
