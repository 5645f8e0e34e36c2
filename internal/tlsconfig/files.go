package tlsconfig

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/textfile"
)

// Files are the paths of PEM files. CA may be empty, and so may Cert and Key together.
type Files struct {
	Cert string // the certificate, followed by its intermediates
	Key  string // its private key
	CA   string // the authorities that are trusted to sign the peer's certificate

	KeyPassword string // of a Key in encrypted PKCS #8
}

// material is the parsed content of Files. A field is nil if its path is empty.
type material struct {
	certificates  []tls.Certificate
	chain         []*x509.Certificate // of certificates[0]
	authorities   *x509.CertPool
	authorityKeys [][]byte // their public keys
}

// source holds the last valid content of Files.
type source struct {
	files   Files
	logger  *slog.Logger
	current atomic.Pointer[material]

	mu      sync.Mutex // guards the rest; held while the files are read
	checked time.Time
	digest  [sha256.Size]byte // of what was last read, valid or not
}

func openSource(files Files, logger *slog.Logger) (*source, error) {
	s := &source{files: files, logger: logger}
	_, err := s.load()
	return s, err
}

// get returns the current material. One caller at a time checks the files; the others do not wait.
func (s *source) get() *material {
	if s.files == (Files{}) || !s.mu.TryLock() {
		return s.current.Load()
	}
	defer s.mu.Unlock()
	if time.Since(s.checked) >= reloadInterval {
		if changed, err := s.load(); err != nil {
			s.logger.Error("reloading TLS files failed; the old ones stay in use", "err", err)
		} else if changed {
			s.logger.Info("reloaded TLS files", "cert", s.files.Cert, "ca", s.files.CA)
		}
	}
	return s.current.Load()
}

// load does nothing if the files are as they were last time. It compares contents, because
// modification times miss a swapped symbolic link or a restored file.
func (s *source) load() (changed bool, err error) {
	s.checked = time.Now()
	var contents [3][]byte
	for i, path := range [...]string{s.files.Cert, s.files.Key, s.files.CA} {
		if path != "" && err == nil {
			contents[i], err = textfile.Read(path)
		}
	}
	digest := sha256.Sum256(fmt.Append(bytes.Join(contents[:], []byte{0}), err))
	if digest == s.digest {
		return false, nil
	}
	s.digest = digest
	if err != nil {
		return false, err
	}
	m, err := s.parse(contents[0], contents[1], contents[2])
	if err == nil {
		s.current.Store(m)
	}
	return err == nil, err
}

func (s *source) parse(cert, key, ca []byte) (*material, error) {
	m := new(material)
	if s.files.Cert != "" || s.files.Key != "" {
		if s.files.Cert == "" || s.files.Key == "" {
			return nil, errors.New("a certificate and its key must be given together")
		}
		key, err := decryptKey(key, s.files.KeyPassword)
		if err != nil {
			return nil, fmt.Errorf("cannot read the key in %s: %w", s.files.Key, err)
		}
		chain, err := parseCertificates(s.files.Cert, cert)
		if err != nil {
			return nil, err
		}
		pair, err := tls.X509KeyPair(cert, key)
		if err != nil {
			return nil, fmt.Errorf("certificate %s with key %s: %w", s.files.Cert, s.files.Key, err)
		}
		pair.Leaf = chain[0]
		if time.Now().After(pair.Leaf.NotAfter) {
			s.logger.Warn("TLS certificate has expired", "file", s.files.Cert, "notAfter", pair.Leaf.NotAfter)
		}
		m.chain = chain
		m.certificates = []tls.Certificate{pair}
	}
	if s.files.CA != "" {
		authorities, err := parseCertificates(s.files.CA, ca)
		if err != nil {
			return nil, err
		}
		m.authorities = x509.NewCertPool()
		for _, authority := range authorities {
			m.authorities.AddCert(authority)
			m.authorityKeys = append(m.authorityKeys, authority.RawSubjectPublicKeyInfo)
		}
	}
	return m, nil
}

// parseCertificates returns at least one certificate. Unlike the standard library, it does not skip
// corrupt ones, so that a half-written file is not taken for a shorter one.
func parseCertificates(path string, data []byte) (all []*x509.Certificate, err error) {
	for block, rest := pem.Decode(data); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			continue
		}
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("certificate %d in %s: %w", len(all)+1, path, err)
		}
		all = append(all, certificate)
	}
	if len(all) == 0 || len(all) != bytes.Count(data, []byte("-----BEGIN CERTIFICATE-----")) {
		return nil, fmt.Errorf("%s is truncated or has no certificate in PEM format", path)
	}
	return all, nil
}
