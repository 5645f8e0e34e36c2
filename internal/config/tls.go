package config

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"peregrine/internal/textfile"
)

// Values of tls.server.mode (TlsMode), other than the default, permissive.
const (
	TLSDisabled  = "disabled"
	TLSEnforcing = "enforcing"
)

// TLSConfig holds the keys that are JVM properties in Apache RocketMQ (TlsSystemConfig). None is
// reloadable, but the files that they name are.
type TLSConfig struct {
	TLSServerMode     string `key:"tls.server.mode" default:"permissive" values:"disabled|permissive|enforcing" guard:"yes" traits:"replica" doc:"whether ports refuse, accept or require TLS; also tlsServerMode"`
	TLSConfigFile     string `key:"tls.config.file" default:"/etc/rocketmq/tls.properties" doc:"file with further tls keys, which override broker.conf; the default may be missing"`
	TLSTestModeEnable bool   `key:"tls.test.mode.enable" default:"true" doc:"use a self-signed certificate if tls.server.certPath is empty; also tlsTestModeEnable"`
	TLSProtocols      string `key:"tls.protocols" default:"" doc:"TLSv1.2, TLSv1.3 or, by default, both"`
	TLSCiphers        string `key:"tls.ciphers" default:"" doc:"comma-separated IANA names of cipher suites; by default those of Go"`

	TLSServerCertPath       string `key:"tls.server.certPath" default:"" doc:"PEM certificate chain of all ports; also tlsCertPath"`
	TLSServerKeyPath        string `key:"tls.server.keyPath" default:"" doc:"PEM key of tls.server.certPath; also tlsKeyPath"`
	TLSServerKeyPassword    string `key:"tls.server.keyPassword" default:"" doc:"password of tls.server.keyPath, if that is encrypted PKCS #8; also tlsKeyPassword"`
	TLSServerNeedClientAuth string `key:"tls.server.need.client.auth" default:"none" values:"none|optional|require" guard:"yes" doc:"whether TLS clients must present a certificate"`
	TLSServerAuthClient     bool   `key:"tls.server.authClient" default:"false" guard:"yes" doc:"verify client certificates; otherwise any is accepted"`
	TLSServerTrustCertPath  string `key:"tls.server.trustCertPath" default:"" doc:"PEM authorities that sign client certificates"`

	UseTLS                 bool   `key:"useTLS" default:"false" guard:"yes" doc:"use TLS for outgoing connections; also tls.enable"`
	TLSClientCertPath      string `key:"tls.client.certPath" default:"" doc:"PEM certificate chain for outgoing connections"`
	TLSClientKeyPath       string `key:"tls.client.keyPath" default:"" doc:"PEM key of tls.client.certPath"`
	TLSClientKeyPassword   string `key:"tls.client.keyPassword" default:"" doc:"password of tls.client.keyPath, if that is encrypted PKCS #8"`
	TLSClientAuthServer    bool   `key:"tls.client.authServer" default:"false" guard:"yes" doc:"verify the certificates of other servers"`
	TLSClientTrustCertPath string `key:"tls.client.trustCertPath" default:"" doc:"PEM authorities that sign the certificates of other servers; by default the system's"`
	TLSVerifyHostname      bool   `key:"peregrine.tlsVerifyHostname" default:"false" guard:"yes" doc:"with tls.client.trustCertPath, also require that a server's certificate names the dialed host"`
}

// isTLSKey reports whether name is a key of TLSConfig.
func isTLSKey(name string) bool {
	return strings.HasPrefix(name, "tls.") || name == "useTLS" || name == "peregrine.tlsVerifyHostname"
}

// readTLSFile reads tls.config.file. Call it after all other sources.
func (l *loader) readTLSFile(readFile func(string) ([]byte, error)) {
	const key = "tls.config.file"
	file, set := l.settings[key]
	if !set {
		file.Value = defaultTLSFile
	}
	if file.Value == "" || readFile == nil {
		return
	}
	data, err := readFile(file.Value)
	if errors.Is(err, fs.ErrNotExist) && file.Value == defaultTLSFile {
		return
	}
	if err != nil {
		l.errs = append(l.errs, fmt.Errorf("%s %s: %w", key, file.Value, err))
	}
	for _, s := range l.fileSettings(file.Value, textfile.Decode(data)) {
		name, _ := canonicalName(s.Key)
		enablesTLS := name == "tls.server.mode" || name == "useTLS"
		if isTLSKey(name) && !enablesTLS && name != key {
			l.add(s)
		} else if l.knows(s.Key) || !l.screenUnknown(s) {
			l.warn(s.withoutValue(), "ignored in this file, as in Apache; set it in broker.conf")
		}
	}
}

const defaultTLSFile = "/etc/rocketmq/tls.properties"

// checkTLS rejects settings that cannot work and warns about those that protect less than they
// suggest. Package tlsconfig checks the files, versions and cipher suites.
func (l *loader) checkTLS(c *Config) {
	warn := func(key, text string) { l.warn(l.setting(key, c), text) }
	if c.UseTLS && !c.TLSClientAuthServer {
		warn("useTLS", "other servers are not verified; set tls.client.authServer=true")
	}
	if c.TLSServerMode == TLSDisabled {
		return
	}
	if !c.TLSTestModeEnable && c.TLSServerCertPath == "" {
		l.failKey("tls.test.mode.enable", c, "a certificate is required; set tls.server.certPath and tls.server.keyPath")
	}
	if c.TLSTestModeEnable && c.TLSServerCertPath != "" {
		warn("tls.server.certPath", "in use, although Apache would ignore it and the other tls keys; set tls.test.mode.enable=false")
	}
	switch asks := c.TLSServerNeedClientAuth != "none"; {
	case asks && !c.TLSServerAuthClient:
		warn("tls.server.need.client.auth", "any client certificate is accepted; set tls.server.authClient=true")
	case asks && c.TLSServerTrustCertPath == "":
		l.failKey("tls.server.authClient", c, "set tls.server.trustCertPath to the authorities that sign client certificates")
	case !asks && c.TLSServerAuthClient:
		warn("tls.server.authClient", "clients are not asked for a certificate; set tls.server.need.client.auth=require")
	}
	if c.TLSServerNeedClientAuth == "require" && c.TLSServerMode != TLSEnforcing {
		warn("tls.server.need.client.auth", "plaintext clients need no certificate; set tls.server.mode=enforcing")
	}
}
