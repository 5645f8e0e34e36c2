package objstore

import (
	"cmp"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

const (
	// roleTimeout bounds a request for the credentials of the machine's role.
	roleTimeout = 3 * time.Second
	// renewalPause follows a failed search for credentials. Every request to the bucket waits for
	// such a search, which may take roleTimeout.
	renewalPause = 10 * time.Second
)

// chain takes the credentials of the first provider that has some. The library's own chain drops
// the errors of its providers, and drops valid credentials if their early renewal fails. The
// library serializes its calls of a provider.
type chain struct {
	providers []credentials.Provider
	source    credentials.Provider // of value; nil after a failed search
	value     credentials.Value
	retryAt   time.Time
	// failures says why requests are sent unsigned, which a public bucket accepts. It is nil while
	// they are signed.
	failures atomic.Pointer[string]
}

// newChain has the order of AWS's own tools.
func newChain() *chain {
	role := &credentials.IAM{Client: &http.Client{Timeout: roleTimeout}}
	return &chain{providers: []credentials.Provider{&credentials.EnvAWS{}, &sharedFile{}, role}}
}

func (c *chain) IsExpired() bool {
	if c.source == nil {
		return !time.Now().Before(c.retryAt)
	}
	return c.source.IsExpired()
}

func (c *chain) Retrieve() (credentials.Value, error) { return c.RetrieveWithCredContext(nil) }

func (c *chain) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	var failures []string
	for _, provider := range c.providers {
		value, err := provider.RetrieveWithCredContext(cc)
		if err != nil {
			failures = append(failures, err.Error())
		} else if value.AccessKeyID != "" && value.SecretAccessKey != "" {
			c.source = provider
			c.value = value
			c.failures.Store(nil)
			return value, nil
		}
	}

	c.source = nil
	c.retryAt = time.Now().Add(renewalPause)
	if c.value.Expiration.After(c.retryAt) {
		return c.value, nil
	}
	c.failures.Store(new(strings.Join(failures, ", and ")))
	return credentials.Value{SignerType: credentials.SignatureAnonymous}, nil
}

// sharedFile provides the keys in ~/.aws/credentials. The library's own provider would also run
// the file's credential_process, and the broker never starts a process.
type sharedFile struct{ credentials.Expiry }

func (f *sharedFile) Retrieve() (credentials.Value, error) {
	home, _ := os.UserHomeDir()
	file, err := ini.Load(cmp.Or(os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), filepath.Join(home, ".aws", "credentials")))
	if err != nil {
		return credentials.Value{}, err
	}
	// Read the file again after a minute, because the keys may be rotated.
	f.SetExpiration(time.Now().Add(time.Minute), 0)
	profile := file.Section(cmp.Or(os.Getenv("AWS_PROFILE"), "default"))
	return credentials.Value{AccessKeyID: profile.Key("aws_access_key_id").String(),
		SecretAccessKey: profile.Key("aws_secret_access_key").String(), SessionToken: profile.Key("aws_session_token").String(),
		SignerType: credentials.SignatureV4}, nil
}

func (f *sharedFile) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return f.Retrieve()
}
