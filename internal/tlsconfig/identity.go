package tlsconfig

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"strings"

	"peregrine/internal/config"
	"peregrine/internal/textfile"
)

// NodeName is the DNS name that makes a certificate that of a node. Nodes are equals and change
// their addresses, so all have the same one.
const NodeName = "peregrine-node"

// nodeProtocol begins the ALPN names of the node handshake. The rest names an identity, so that
// two nodes agree on one that both have while a secret is being changed.
const nodeProtocol = "peregrine-node/"

// secretSalt is constant because nodes share nothing but the secret.
const secretSalt = "peregrine node identity 1"

// identity is one way in which nodes recognize each other.
type identity struct {
	protocol    string
	certificate *tls.Certificate
	// verify judges the peer's chain, which is not empty. crypto/tls checks that it has the key.
	verify func(chain []*x509.Certificate) error
}

// IsNode reports whether the peer of a completed handshake has proved to be a node.
func IsNode(conn *tls.Conn) bool { return isNodeProtocol(conn.ConnectionState().NegotiatedProtocol) }

func isNodeProtocol(name string) bool { return strings.HasPrefix(name, nodeProtocol) }

// protocolOf names an identity by a public key. A stranger must not be able to guess the name,
// because a handshake that has it is preferred to others.
func protocolOf(publicKey []byte) string {
	fingerprint := sha256.Sum256(publicKey)
	return fmt.Sprintf("%s%x", nodeProtocol, fingerprint[:8])
}

// certificateIdentities returns the node's certificate under the name of each trusted authority.
func certificateIdentities(m *material) (all []identity) {
	verify := func(chain []*x509.Certificate) error { return verifyNode(chain, m.authorities) }
	for _, key := range m.authorityKeys {
		all = append(all, identity{protocol: protocolOf(key), certificate: &m.certificates[0], verify: verify})
	}
	return all
}

func verifyNode(chain []*x509.Certificate, roots *x509.CertPool) error {
	return verifyWith(chain, x509.VerifyOptions{Roots: roots, DNSName: NodeName, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
}

// secretIdentity derives a key pair, so every holder of the secret has the same one.
func secretIdentity(secret string) (identity, error) {
	seed, err := hkdf.Key(sha256.New, []byte(secret), []byte(secretSalt), "", ed25519.SeedSize)
	if err != nil {
		return identity{}, err
	}
	key := ed25519.NewKeyFromSeed(seed)
	public := key.Public().(ed25519.PublicKey)
	// Only the key is compared, so the certificate needs no dates and the nodes no common clock.
	template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{NodeName}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	certificate := &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
	return identity{
		protocol:    protocolOf(public),
		certificate: certificate,
		verify: func(chain []*x509.Certificate) error {
			if !public.Equal(chain[0].PublicKey) {
				return errors.New("the other node's certificate was not made from the same cluster secret")
			}
			return nil
		},
	}, err
}

// currentSecret returns the cluster secret, or "" if there is none.
func currentSecret(c *config.Config) (string, error) {
	if c.SignsWithoutIdentity() {
		// A process sends its signed requests only to listed servers if it has an identity, and to
		// any server otherwise. So give this process a random secret. No other process has that
		// secret, so the process forms a cluster of its own.
		return rand.Text() + rand.Text(), nil
	}
	if c.ClusterSecretFile == "" {
		return c.ClusterSecret, nil
	}
	data, err := textfile.Read(c.ClusterSecretFile)
	if err != nil {
		return "", fmt.Errorf("peregrine.clusterSecretFile: %w", err)
	}
	secret := strings.TrimSpace(string(data))
	if len(secret) < config.ClusterSecretMin {
		return "", fmt.Errorf("peregrine.clusterSecretFile: %s has fewer than %d characters; try openssl rand -hex 32",
			c.ClusterSecretFile, config.ClusterSecretMin)
	}
	return secret, nil
}
