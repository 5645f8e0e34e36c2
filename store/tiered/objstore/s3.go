package objstore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

const (
	pageObjects = 1000
	// attemptsMax is small because the callers retry as well.
	attemptsMax = 3
	// roleTimeout bounds a request for the credentials of the machine's role.
	roleTimeout = 3 * time.Second
)

type s3 struct {
	client         *minio.Client
	bucket, prefix string // prefix is empty or ends in a slash
}

func newS3(endpoint, region, bucket, prefix string) (Store, error) {
	u, err := url.Parse(cmp.Or(endpoint, "https://s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}

	// The first provider that has credentials wins, in the order of AWS's own tools.
	client, err := minio.New(u.Host, &minio.Options{Secure: u.Scheme == "https", Region: region, MaxRetries: attemptsMax,
		Creds: credentials.NewChainCredentials([]credentials.Provider{&credentials.EnvAWS{}, &sharedFile{},
			&credentials.IAM{Client: &http.Client{Timeout: roleTimeout}}})})
	if prefix != "" {
		prefix += "/"
	}
	return &s3{client, bucket, prefix}, err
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

// explain adds the remedy to an error of the service.
func explain(err error) error {
	switch response := minio.ToErrorResponse(err); {
	case response.Code == "NoSuchKey":
		// Callers recognize an expired object by ErrNotExist. A missing bucket must not look like
		// one.
		return fmt.Errorf("%s: %w", response.Key, fs.ErrNotExist)
	case response.Code == "NoSuchBucket":
		return fmt.Errorf("the bucket does not exist; create it: %w", err)
	case response.StatusCode == http.StatusForbidden:
		return fmt.Errorf("access denied (%s); check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, ~/.aws/credentials or the role: %w",
			response.Code, fs.ErrPermission)
	}
	return err
}

// Put sends Content-MD5, the only checksum that every service accepts and verifies.
func (s *s3) Put(ctx context.Context, name string, data []byte) error {
	_, err := s.client.PutObject(ctx, s.bucket, s.prefix+name, bytes.NewReader(data), int64(len(data)),
		minio.PutObjectOptions{DisableMultipart: true, SendContentMd5: true, DisableContentSha256: true})
	return explain(err)
}

func (s *s3) Get(ctx context.Context, name string, offset, n int64) ([]byte, error) {
	var options minio.GetObjectOptions
	if err := options.SetRange(offset, offset+n-1); err != nil {
		return nil, err
	}

	// Use minio.Core, which sends the request at once. The client's own GetObject returns a reader
	// that sends requests only when it is read.
	body, info, _, err := minio.Core{Client: s.client}.GetObject(ctx, s.bucket, s.prefix+name, options)
	if err != nil {
		return nil, explain(err)
	}
	defer body.Close()

	// Refuse a response that is longer than the requested range. The service has then ignored the
	// range, so the bytes would be from the wrong offset, and there could be any number of them.
	if info.Size < 0 || info.Size > n {
		return nil, errors.New(name + ": the S3 service has ignored the requested range of bytes")
	}
	b := make([]byte, info.Size)
	_, err = io.ReadFull(body, b)
	return b, err
}

func (s *s3) List(ctx context.Context, kind, after string) (objects []Object, more bool, err error) {
	options := minio.ListObjectsOptions{Prefix: s.prefix + kind + "/", Recursive: true, MaxKeys: pageObjects}
	if strings.HasPrefix(after, kind+"/") {
		options.StartAfter = s.prefix + after
	}
	for info := range s.client.ListObjectsIter(ctx, s.bucket, options) {
		if info.Err != nil {
			return nil, false, explain(info.Err)
		}

		// A deeper key may be that of another broker, whose prefix lies below this one.
		if name := strings.TrimPrefix(info.Key, s.prefix); name > after && path.Dir(name) == kind {
			objects = append(objects, Listed(name, info.LastModified))
		}
		if len(objects) == pageObjects {
			// The iterator would go on by itself, but the caller's timeout is for one page.
			return objects, true, nil
		}
	}
	// The iterator just stops if the context ends. Return the context's error, or a partial listing
	// would look complete.
	return objects, false, ctx.Err()
}

func (s *s3) Delete(ctx context.Context, name string) error {
	return explain(s.client.RemoveObject(ctx, s.bucket, s.prefix+name, minio.RemoveObjectOptions{}))
}
