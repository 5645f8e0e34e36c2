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
	"slices"
	"strings"
	"sync/atomic"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
)

const (
	pageObjects = 1000
	// attemptsMax is small because the callers retry as well.
	attemptsMax = 3
)

// hostStyleDomains are those of Tencent COS, Huawei OBS and Volcengine TOS, which refuse a bucket
// in the path. The library knows that only of Amazon, Google and Alibaba.
var hostStyleDomains = []string{".myqcloud.com", ".tencentcos.cn", ".myhuaweicloud.com", ".myhuaweicloud.eu", ".volces.com", ".ivolces.com"}

type s3 struct {
	bucket, prefix string // prefix is empty or ends in a slash
	endpoint       *url.URL
	options        minio.Options
	chain          *chain
	// guessesRegion means that the region is from the environment. That is usually where the
	// machine runs, and the bucket may be elsewhere.
	guessesRegion bool
	client        atomic.Pointer[minio.Client]
}

func newS3(c *config.Config, bucket, prefix string) (Store, error) {
	// Without a region the library asks Amazon's global endpoint, which neither China nor a private
	// network can use.
	region := c.TierRegion
	guessesRegion := region == "" && c.TierEndpoint == ""
	if guessesRegion {
		region = cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"))
	}
	endpoint, err := url.Parse(cmp.Or(c.TierEndpoint, amazonEndpoint(region)))
	if err != nil {
		return nil, err
	}
	s := &s3{bucket: bucket, endpoint: endpoint, chain: newChain(), guessesRegion: guessesRegion}
	if prefix != "" {
		s.prefix = prefix + "/"
	}
	s.options = minio.Options{Secure: endpoint.Scheme == "https", MaxRetries: attemptsMax, Creds: credentials.New(s.chain),
		BucketLookup: addressing(c.TierAddressing, endpoint, bucket)}
	return s, s.useRegion(region)
}

// amazonEndpoint leaves it to the library to find the host of a region. The library lacks the
// regions of the European Sovereign Cloud, and would send their requests to us-east-1.
func amazonEndpoint(region string) string {
	if strings.HasPrefix(region, "eusc-") {
		return "https://s3." + region + ".amazonaws.eu"
	}
	return "https://s3.amazonaws.com"
}

// addressing translates peregrine.tierAddressing.
func addressing(style string, endpoint *url.URL, bucket string) minio.BucketLookupType {
	needsHost := slices.ContainsFunc(hostStyleDomains, func(domain string) bool { return strings.HasSuffix(endpoint.Hostname(), domain) })
	// A wildcard certificate does not cover the host name of a bucket whose name has a dot.
	breaksTLS := endpoint.Scheme == "https" && strings.Contains(bucket, ".")
	switch {
	case style == "path":
		return minio.BucketLookupPath
	case style == "host", needsHost && !breaksTLS:
		return minio.BucketLookupDNS
	}
	return minio.BucketLookupAuto
}

// useRegion replaces the client, whose region cannot be changed.
func (s *s3) useRegion(region string) error {
	options := s.options
	options.Region = region
	client, err := minio.New(s.endpoint.Host, &options)
	if err != nil {
		return err
	}
	// By default the library rewrites each endpoint of Amazon to its dual-stack name, which the DNS
	// of a private endpoint does not cover.
	client.SetS3EnableDualstack(strings.Contains(s.endpoint.Host, ".dualstack."))
	s.client.Store(client)
	return nil
}

// do runs a request, and explains its error. If the guessed region is wrong, do repeats the request
// in the region that the service has named.
func (s *s3) do(request func(*minio.Client) error) error {
	err := request(s.client.Load())
	if response := minio.ToErrorResponse(err); s.guessesRegion && isWrongRegion(response) && response.Region != "" {
		if err = s.useRegion(response.Region); err == nil {
			err = request(s.client.Load())
		}
	}
	return s.explain(err)
}

func isWrongRegion(response minio.ErrorResponse) bool {
	codes := []string{"AuthorizationHeaderMalformed", "IllegalLocationConstraintException", "InvalidRegion"}
	return response.StatusCode == http.StatusMovedPermanently || slices.Contains(codes, response.Code)
}

// explain adds the remedy to an error of the service. It keeps the service's message, which is
// where Amazon names the permission that is missing.
func (s *s3) explain(err error) error {
	response := minio.ToErrorResponse(err)
	unsigned := s.chain.failures.Load()
	remedy := "check the credentials, and that they may put, get, list and delete objects"
	switch {
	case response.Code == "NoSuchKey":
		// Callers recognize an expired object by ErrNotExist. A missing bucket must not look like
		// one.
		return fmt.Errorf("%s: %w", response.Key, fs.ErrNotExist)
	case response.Code == "NoSuchBucket":
		return fmt.Errorf("the bucket does not exist; create it: %w", err)
	case isWrongRegion(response):
		return fmt.Errorf("%w; set peregrine.tierRegion to %s", err, cmp.Or(response.Region, "the region of the bucket"))
	case response.StatusCode != http.StatusForbidden:
		return err
	case response.Code == "RequestTimeTooSkewed":
		remedy = "correct the clock of this machine"
	case response.Code == "PathStyleDomainForbidden", response.Code == "InvalidPathAccess", response.Code == "VirtualHostDomainRequired":
		remedy = "set peregrine.tierAddressing=host"
	case unsigned != nil:
		remedy = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or repair ~/.aws/credentials or the role, " +
			"because no credentials were found: " + *unsigned
	}
	return fmt.Errorf("access denied (%s): %w; %s", response.Code, err, remedy)
}

// Put sends Content-MD5, the only checksum that every service accepts and verifies.
func (s *s3) Put(ctx context.Context, name string, data []byte) error {
	return s.do(func(client *minio.Client) error {
		_, err := client.PutObject(ctx, s.bucket, s.prefix+name, bytes.NewReader(data), int64(len(data)),
			minio.PutObjectOptions{DisableMultipart: true, SendContentMd5: true, DisableContentSha256: true})
		return err
	})
}

func (s *s3) Get(ctx context.Context, name string, offset, n int64) ([]byte, error) {
	var options minio.GetObjectOptions
	if err := options.SetRange(offset, offset+n-1); err != nil {
		return nil, err
	}

	// Use minio.Core, which sends the request at once. The client's own GetObject returns a reader
	// that sends requests only when it is read.
	var body io.ReadCloser
	var info minio.ObjectInfo
	err := s.do(func(client *minio.Client) (err error) {
		body, info, _, err = minio.Core{Client: client}.GetObject(ctx, s.bucket, s.prefix+name, options)
		return err
	})
	if err != nil {
		return nil, err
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
	err = s.do(func(client *minio.Client) (err error) {
		objects, more, err = s.list(ctx, client, kind, after)
		return err
	})
	return objects, more, err
}

func (s *s3) list(ctx context.Context, client *minio.Client, kind, after string) (objects []Object, more bool, err error) {
	options := minio.ListObjectsOptions{Prefix: s.prefix + kind + "/", Recursive: true, MaxKeys: pageObjects}
	if strings.HasPrefix(after, kind+"/") {
		options.StartAfter = s.prefix + after
	}
	for info := range client.ListObjectsIter(ctx, s.bucket, options) {
		if info.Err != nil {
			return nil, false, info.Err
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
	return sysio.IgnoreMissing(s.do(func(client *minio.Client) error { return s.deleteVersions(ctx, client, s.prefix+name) }))
}

// deleteVersions deletes an object with all its versions; a repeated Put leaves several. In a
// versioned bucket, a deletion that names no version would only hide the data behind a marker. The
// loop usually ends with the error NoSuchKey.
func (s *s3) deleteVersions(ctx context.Context, client *minio.Client, key string) error {
	remove := func(version string) error {
		return client.RemoveObject(ctx, s.bucket, key, minio.RemoveObjectOptions{VersionID: version})
	}
	for deleted := ""; ; {
		info, err := client.StatObject(ctx, s.bucket, key, minio.StatObjectOptions{})
		// Older Ceph answers 403 for a missing key if the right to list is limited to a prefix.
		isMissingOrDenied := minio.ToErrorResponse(err).StatusCode == http.StatusForbidden
		switch {
		case isMissingOrDenied && deleted != "":
			return nil
		case isMissingOrDenied:
			return remove("") // this response tells whether the deletion is denied
		case err != nil:
			return err
		}
		if info.VersionID == "" || info.VersionID == deleted {
			return remove("")
		}
		err = remove(info.VersionID)
		switch minio.ToErrorResponse(err).StatusCode {
		case http.StatusNotImplemented:
			// Some services name a version although they keep none.
			return remove("")
		case http.StatusBadRequest, http.StatusForbidden, http.StatusMethodNotAllowed:
			return cmp.Or(remove(""), ErrVersionKept)
		}
		if err != nil {
			return err
		}
		deleted = info.VersionID
	}
}
