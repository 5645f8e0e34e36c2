// Package tlsconfig secures all ports and outgoing connections with crypto/tls, like TlsHelper in
// Apache RocketMQ.
//
//	tlsconfig.go  turns the tls.* keys into a Server and a client configuration
//	files.go      reads certificates, and again when they change
//	handshake.go  bounds the handshakes of all ports
//	peers.go      the handshake between nodes; identity.go has their certificates
//	listener.go   detects TLS on a blocking connection; netio does that for the event loops
//
// Nothing runs in the background: a handshake checks whether the files have changed.
package tlsconfig

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/config"
)

// Server is the TLS policy of a process's ports. A nil *Server is valid and means that TLS is
// disabled. It is safe for concurrent use.
type Server struct {
	required   bool
	peers      *Peers
	base       *tls.Config // nil, like files, if only nodes may use TLS
	files      *source
	selfSigned func() (tls.Certificate, error)
	logger     *slog.Logger
	handshakes
}

// NewServer reads the files that c names. It returns nil if tls.server.mode is disabled.
func NewServer(c *config.TLSConfig, logger *slog.Logger) (*Server, error) {
	if c.TLSServerMode == config.TLSDisabled {
		return nil, nil
	}
	base, err := baseConfig(c, logger)
	if err != nil {
		return nil, err
	}
	// Connections are long-lived, and a resumed session would outlast a change of the CAs.
	base.SessionTicketsDisabled = true
	base.DynamicRecordSizingDisabled = true
	switch need := c.TLSServerNeedClientAuth; {
	case need == "require" && c.TLSServerAuthClient:
		base.ClientAuth = tls.RequireAndVerifyClientCert
	case need == "require":
		base.ClientAuth = tls.RequireAnyClientCert
	case need == "optional" && c.TLSServerAuthClient:
		base.ClientAuth = tls.VerifyClientCertIfGiven
	case need == "optional":
		base.ClientAuth = tls.RequestClientCert
	}
	s := newServer(logger)
	s.required = c.TLSServerMode == config.TLSEnforcing
	s.base = base
	s.files, err = openSource(Files{c.TLSServerCertPath, c.TLSServerKeyPath, c.TLSServerTrustCertPath, c.TLSServerKeyPassword}, logger)
	if err != nil {
		return nil, fmt.Errorf("%w; check tls.server.certPath, tls.server.keyPath and tls.server.trustCertPath, also in %q", err,
			c.TLSConfigFile)
	}
	return s, nil
}

func newServer(logger *slog.Logger) *Server {
	s := &Server{selfSigned: sync.OnceValues(selfSigned), logger: logger}
	cpus := max(runtime.GOMAXPROCS(0)/4, 1)
	s.clients.cpus = account.NewSemaphore(cpus)
	s.nodes.cpus = account.NewSemaphore(cpus)
	return s
}

// Required reports whether plaintext connections are refused.
func (s *Server) Required() bool { return s != nil && s.required }

// NotAfter returns when the certificate expires, or the zero time if none is configured.
func (s *Server) NotAfter() time.Time {
	if s != nil && s.files != nil {
		if certificates := s.files.get().certificates; certificates != nil {
			return certificates[0].Leaf.NotAfter
		}
	}
	return time.Time{}
}

// config returns the configuration for one handshake.
func (s *Server) config(protocols []string) (*tls.Config, error) {
	c, current := s.base.Clone(), s.files.get()
	c.Certificates = current.certificates
	c.ClientCAs = current.authorities
	c.NextProtos = protocols
	if c.Certificates != nil {
		return c, nil
	}
	certificate, err := s.selfSigned()
	c.Certificates = []tls.Certificate{certificate}
	return c, err
}

func selfSigned() (tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, err
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "localhost"}, DNSNames: []string{"localhost"},
		NotBefore: time.Now().AddDate(0, 0, -1), NotAfter: time.Now().AddDate(100, 0, 0),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}

// Outgoing returns the client.Security.TLS of a server's own connections, or nil without
// tls.enable.
func Outgoing(c *config.TLSConfig, logger *slog.Logger) (func() *tls.Config, error) {
	if !c.UseTLS {
		return nil, nil
	}
	base, err := baseConfig(c, logger)
	if err != nil {
		return nil, err
	}
	// A chain to a public authority proves nothing without the name.
	chainOnly := c.TLSClientAuthServer && c.TLSClientTrustCertPath != "" && !c.TLSVerifyHostname
	base.InsecureSkipVerify = chainOnly || !c.TLSClientAuthServer
	current, err := Client(base, Files{c.TLSClientCertPath, c.TLSClientKeyPath, c.TLSClientTrustCertPath, c.TLSClientKeyPassword}, logger)
	if err != nil {
		return nil, fmt.Errorf("%w; check tls.client.certPath, tls.client.keyPath and tls.client.trustCertPath", err)
	}
	if !chainOnly {
		return current, nil
	}
	return func() *tls.Config {
		c := current()
		c.VerifyConnection = func(state tls.ConnectionState) error { return verifyChain(state.PeerCertificates, c.RootCAs) }
		return c
	}, nil
}

// verifyChain verifies a server's certificate except for its names, which is all that Apache
// RocketMQ does. chain is not empty.
func verifyChain(chain []*x509.Certificate, roots *x509.CertPool) error {
	return verifyWith(chain, x509.VerifyOptions{Roots: roots})
}

// verifyWith verifies the first certificate of chain, with the others as the intermediates.
func verifyWith(chain []*x509.Certificate, options x509.VerifyOptions) error {
	options.Intermediates = x509.NewCertPool()
	for _, certificate := range chain[1:] {
		options.Intermediates.AddCert(certificate)
	}
	_, err := chain[0].Verify(options)
	return err
}

// Client returns a function that returns a copy of base with the current contents of files.
func Client(base *tls.Config, files Files, logger *slog.Logger) (func() *tls.Config, error) {
	s, err := openSource(files, logger)
	if err != nil {
		return nil, err
	}
	return func() *tls.Config {
		c, current := base.Clone(), s.get()
		c.Certificates = current.certificates
		c.RootCAs = current.authorities
		return c
	}, nil
}

// baseConfig applies tls.protocols and tls.ciphers. As in Java, a version is off if none of its
// cipher suites is listed.
func baseConfig(c *config.TLSConfig, logger *slog.Logger) (*tls.Config, error) {
	protocols, ciphers := splitList(c.TLSProtocols), splitList(c.TLSCiphers)
	for _, name := range protocols {
		switch name {
		case "TLSv1.2", "TLSv1.3":
		case "TLSv1", "TLSv1.1", "SSLv3", "SSLv2Hello":
			logger.Warn("ignoring an obsolete version in tls.protocols", "version", name)
		default:
			return nil, fmt.Errorf("tls.protocols: unknown version %q; expected TLSv1.2, TLSv1.3 or both", name)
		}
	}
	base := &tls.Config{MinVersion: tls.VersionTLS12, MaxVersion: tls.VersionTLS13}
	suites := tls.CipherSuites()
	listed13 := 0
	for _, name := range ciphers {
		switch i := slices.IndexFunc(suites, func(s *tls.CipherSuite) bool { return s.Name == name }); {
		case i < 0:
			return nil, fmt.Errorf("tls.ciphers: %q is unknown or insecure; expected IANA names such as TLS_AES_128_GCM_SHA256", name)
		case slices.Contains(suites[i].SupportedVersions, tls.VersionTLS13):
			listed13++
		default:
			base.CipherSuites = append(base.CipherSuites, suites[i].ID)
		}
	}
	omitsTLS12 := len(protocols) > 0 && !slices.Contains(protocols, "TLSv1.2")
	omitsSuites12 := len(ciphers) > 0 && base.CipherSuites == nil
	if omitsTLS12 || omitsSuites12 {
		base.MinVersion = tls.VersionTLS13
	}
	const suites13 = 3
	omitsTLS13 := len(protocols) > 0 && !slices.Contains(protocols, "TLSv1.3")
	omitsSuites13 := len(ciphers) > 0 && listed13 == 0
	if omitsTLS13 || omitsSuites13 {
		base.MaxVersion = tls.VersionTLS12
	} else if 0 < listed13 && listed13 < suites13 {
		logger.Warn("tls.ciphers cannot choose among the suites of TLS 1.3; all three are enabled")
	}
	if base.MinVersion > base.MaxVersion {
		return nil, errors.New("tls.protocols and tls.ciphers leave no version of TLS; allow TLSv1.2 or TLSv1.3 and one of its suites")
	}
	return base, nil
}

func splitList(list string) []string { return strings.Fields(strings.ReplaceAll(list, ",", " ")) }
