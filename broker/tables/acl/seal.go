package acl

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"sync/atomic"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
)

// A signature is an HMAC with the password, so a broker needs passwords in clear. They must not be
// in the log, which tools print and any HA peer can read, nor in the tier. Both get them sealed
// with AES-256-GCM:
//
//   - A record uses the random key in acl.json. Replicas get that file with their snapshot.
//   - The tier gets TierFile in place of acl.json. Its key is derived from a password in
//     broker.conf, which is all that is left when the disk is lost.

const (
	keyBytes  = 32
	saltBytes = 16
	// passwordBlock is the step in which a sealed password shows its length.
	passwordBlock = 32
)

// SealIterations is the cost of PBKDF2 with SHA-256, which takes about 0.1 s once per start. It is
// part of the format of TierFile. Only the simulation lowers it, since one run has hundreds of
// starts.
var SealIterations = 600_000

func newKey() []byte { return random(keyBytes) }

func unknownPassword() string { return rand.Text() }

func random(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // it never fails
	return b
}

func cipherOf(key []byte) cipher.AEAD {
	block, _ := aes.NewCipher(key) // the length of the key has been checked
	aead, _ := cipher.NewGCMWithRandomNonce(block)
	return aead
}

// sealPassword binds the result to the user, so that it cannot be copied to another one.
func sealPassword(key []byte, user, password string) []byte {
	padding := passwordBlock - len(password)%passwordBlock
	padded := append([]byte(password), bytes.Repeat([]byte{byte(padding)}, padding)...)
	return cipherOf(key).Seal(nil, nil, padded, []byte(user))
}

func openPassword(key []byte, user string, sealed []byte) (string, error) {
	padded, err := cipherOf(key).Open(nil, nil, sealed, []byte(user))
	if err != nil || len(padded) < passwordBlock || padded[len(padded)-1] > passwordBlock {
		return "", errors.New("the password is encrypted with another key than that in acl.json")
	}
	return string(padded[:len(padded)-int(padded[len(padded)-1])]), nil
}

// TierFile is the name of the sealed copy of acl.json: a salt, and the sealed content.
const TierFile = "acl.sealed"

// tierCopy keeps that file up to date if the broker has a tier.
type tierCopy struct {
	fs   sysio.FS
	path string
	cfg  *config.Config

	warned atomic.Bool // see warnOfRevokedSeal

	mu        sync.Mutex // guards the fields below; held during file I/O
	salt, key []byte     // nil until they are needed
	sum       [sha256.Size]byte
}

// secrets returns the passwords of broker.conf. The first one seals, and each is tried to open.
func (c *tierCopy) secrets() (list []string) {
	for _, credentials := range []func() (string, string){c.cfg.InitUser, c.cfg.InnerCredentials} {
		if _, password := credentials(); password != "" {
			list = append(list, password)
		}
	}
	return list
}

// warnOfRevokedSeal warns once if the password that seals the copy is no longer its user's. The key
// cannot follow such a change, because a restore has only broker.conf.
func (t *Table) warnOfRevokedSeal() {
	name, sealing := t.cfg.InitUser()
	if name == "" {
		name, sealing = t.cfg.InnerCredentials()
	}
	present, exists := t.Password(name)
	t.mu.Lock()
	isRevoked := (exists && present != sealing) || slices.Contains(t.revoked, name)
	t.mu.Unlock()
	if t.cfg.Tier != "" && isRevoked && !t.backup.warned.Swap(true) {
		t.logger.Warn("a revoked password still decrypts the copy of all users in tiered storage", "user", name,
			"hint", "put another password in broker.conf, and restart")
	}
}

func deriveKey(secret string, salt []byte) []byte {
	key, _ := pbkdf2.Key(sha256.New, secret, salt, SealIterations, keyBytes) // the parameters are valid
	return key
}

// update seals the file at source, unless it is unchanged. A copy that cannot be kept up to date is
// removed, since it would bring back revoked users.
func (c *tierCopy) update(source string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	secrets := c.secrets()
	if c.cfg.Tier == "" || len(secrets) == 0 {
		return sysio.IgnoreMissing(c.fs.Remove(c.path))
	}
	data, err := sysio.ReadFile(c.fs, source)
	if err != nil || sha256.Sum256(data) == c.sum {
		return err
	}
	if c.key == nil {
		c.salt = random(saltBytes)
		c.key = deriveKey(secrets[0], c.salt)
	}
	if err := sysio.ReplaceWith(c.fs, c.path, 0o600, cipherOf(c.key).Seal(bytes.Clone(c.salt), nil, data, nil)); err != nil {
		return err
	}
	c.sum = sha256.Sum256(data)
	return nil
}

// restore writes the file at target from the copy, if only that exists.
func (c *tierCopy) restore(target string) error {
	if _, err := c.fs.Stat(target); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	sealed, err := sysio.ReadFile(c.fs, c.path)
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	salt := sealed[:min(saltBytes, len(sealed))]
	for _, secret := range c.secrets() {
		if data, err := cipherOf(deriveKey(secret, salt)).Open(nil, nil, sealed[len(salt):], nil); err == nil {
			return sysio.ReplaceWith(c.fs, target, 0o600, data)
		}
	}
	return fmt.Errorf("%s: no password in broker.conf opens this encrypted file; "+
		"set initAuthenticationUser as it was when the file was written, or delete the file to lose all users and policies", c.path)
}
