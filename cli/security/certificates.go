package security

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"slices"
	"time"
)

const (
	authorityDays = 3650
	serverDays    = 825
)

func checkDays(days int) error {
	if days < 1 || days > authorityDays {
		return fmt.Errorf("--days: expected 1 to %d", authorityDays)
	}
	return nil
}

// certificate has a P-256 key, which unlike Ed25519 works with Java 8 and with browsers.
type certificate struct {
	parsed          *x509.Certificate
	key             crypto.PrivateKey
	certPEM, keyPEM string
}

func newAuthority() (*certificate, error) {
	return sign(nil, authorityDays, &x509.Certificate{Subject: pkix.Name{CommonName: "peregrine authority " + rand.Text()[:8]},
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign})
}

// issue returns a server's certificate for host names and addresses.
func (c *certificate) issue(hosts []string, days int) (*certificate, error) {
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "peregrine"}, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}}
	for _, host := range slices.Compact(slices.Sorted(slices.Values(hosts))) {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	return sign(c, days, template)
}

// sign makes a key and its certificate, which is self-signed if issuer is nil.
func sign(issuer *certificate, days int, template *x509.Certificate) (*certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	if issuer == nil {
		issuer = &certificate{parsed: template, key: key}
	}
	certDER, err := certify(template, days, &key.PublicKey, issuer.parsed, issuer.key)
	if err != nil {
		return nil, err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	parsed, err := x509.ParseCertificate(certDER)
	return &certificate{parsed, key, encodePEM("CERTIFICATE", certDER), encodePEM("PRIVATE KEY", keyDER)}, err
}

// certify sets the validity of template, and returns it signed, as DER.
func certify(template *x509.Certificate, days int, publicKey any, issuer *x509.Certificate, issuerKey any) ([]byte, error) {
	template.NotBefore = time.Now().Add(-time.Hour) // a client's clock may be behind
	template.NotAfter = template.NotBefore.AddDate(0, 0, days)
	return x509.CreateCertificate(rand.Reader, template, issuer, publicKey, issuerKey)
}

// decodePEM returns the first block, or nil.
func decodePEM(text []byte) []byte {
	if block, _ := pem.Decode(text); block != nil {
		return block.Bytes
	}
	return nil
}

func encodePEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}
