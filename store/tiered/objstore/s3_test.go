package objstore

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7"

	"peregrine/internal/config"
	"peregrine/internal/testutil"
)

// inMemory hands each request to a handler, whatever its host is. It opens no connection.
type inMemory http.HandlerFunc

func (handle inMemory) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
	handle(w, r)
	response := w.Result()
	response.Request = r
	return response, nil
}

const rolePath = "/role"

// openMock returns a store whose requests, including those for the credentials of its role, all go
// to handle. A setting is a variable of the environment or a key.
func openMock(t *testing.T, handle http.HandlerFunc, settings ...string) Store {
	transport := &http.Transport{
		TLSNextProto: map[string]func(string, *tls.Conn) http.RoundTripper{},
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return nil, errors.New("this test has no network")
		},
	}
	transport.RegisterProtocol("http", inMemory(handle))
	transport.RegisterProtocol("https", inMemory(handle))
	forS3, forRoles := minio.DefaultTransport, http.DefaultTransport
	t.Cleanup(func() { minio.DefaultTransport, http.DefaultTransport = forS3, forRoles })
	minio.DefaultTransport = func(bool) (*http.Transport, error) { return transport, nil }
	http.DefaultTransport = transport

	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	var args []string
	for _, setting := range append([]string{"peregrine.tier=s3://bucket/p", "AWS_ACCESS_KEY_ID=key", "AWS_SECRET_ACCESS_KEY=secret",
		"AWS_SHARED_CREDENTIALS_FILE=" + filepath.Join(t.TempDir(), "missing"),
		"AWS_CONTAINER_CREDENTIALS_FULL_URI=http://127.0.0.1" + rolePath}, settings...) {
		if name, value, _ := strings.Cut(setting, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, value)
		} else if setting != "" {
			args = append(args, setting)
		}
	}
	cfg, _, err := config.Load(args, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	s, err := Open(nil, cfg)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func refuse(w http.ResponseWriter, status int, code, message string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%s</Message></Error>", code, message)
}

// signature returns the access key and the region with which r is signed.
func signature(r *http.Request) (key, region string) {
	if m := regexp.MustCompile(`Credential=(\w+)/\d+/([\w-]+)/`).FindStringSubmatch(r.Header.Get("Authorization")); m != nil {
		return m[1], m[2]
	}
	return "", ""
}

func TestWhereRequestsGo(t *testing.T) {
	const regional = "peregrine.tierRegion=r peregrine.tierEndpoint="
	for settings, want := range map[string]string{
		regional + "https://cos.ap-beijing.myqcloud.com":                    "bucket.cos.ap-beijing.myqcloud.com/p/k/a in r",
		regional + "https://obs.cn-north-4.myhuaweicloud.com:443":           "bucket.obs.cn-north-4.myhuaweicloud.com/p/k/a in r",
		regional + "https://tos-s3-cn-beijing.volces.com":                   "bucket.tos-s3-cn-beijing.volces.com/p/k/a in r",
		regional + "https://oss-cn-beijing.aliyuncs.com":                    "bucket.oss-cn-beijing.aliyuncs.com/p/k/a in r",
		regional + "https://obs.myhuaweicloud.com peregrine.tier=s3://a.b":  "obs.myhuaweicloud.com/a.b/k/a in r",
		regional + "https://cos.myqcloud.com peregrine.tierAddressing=path": "cos.myqcloud.com/bucket/p/k/a in r",
		regional + "http://s3.example:9000":                                 "s3.example:9000/bucket/p/k/a in r",
		regional + "http://s3.example:9000 peregrine.tierAddressing=host":   "bucket.s3.example:9000/p/k/a in r",

		"":                      "bucket.s3.amazonaws.com/ in us-east-1, bucket.s3.eu-west-1.amazonaws.com/p/k/a in eu-west-1",
		"AWS_REGION=ap-east-1":  "bucket.s3.ap-east-1.amazonaws.com/p/k/a in ap-east-1",
		"AWS_REGION=cn-north-1": "bucket.s3.cn-north-1.amazonaws.com.cn/p/k/a in cn-north-1",

		"AWS_DEFAULT_REGION=ap-east-1":                      "bucket.s3.ap-east-1.amazonaws.com/p/k/a in ap-east-1",
		"AWS_REGION=us-west-2 AWS_DEFAULT_REGION=ap-east-1": "bucket.s3.us-west-2.amazonaws.com/p/k/a in us-west-2",
		"AWS_REGION=eusc-de-east-1":                         "s3.eusc-de-east-1.amazonaws.eu/bucket/p/k/a in eusc-de-east-1",
		"peregrine.tierRegion=eusc-de-east-1":               "s3.eusc-de-east-1.amazonaws.eu/bucket/p/k/a in eusc-de-east-1",

		"AWS_REGION=ap-east-1 peregrine.tierRegion=us-west-2":       "bucket.s3.us-west-2.amazonaws.com/p/k/a in us-west-2",
		"AWS_REGION=ap-east-1 peregrine.tierEndpoint=http://s3":     "s3/bucket/ in us-east-1, s3/bucket/p/k/a in eu-west-1",
		"peregrine.tierEndpoint=https://s3.us-west-2.amazonaws.com": "bucket.s3.us-west-2.amazonaws.com/p/k/a in us-west-2",

		"peregrine.tierEndpoint=https://s3.dualstack.us-west-2.amazonaws.com": "bucket.s3.dualstack.us-west-2.amazonaws.com/p/k/a" +
			" in us-west-2",
	} {
		var got []string
		s := openMock(t, func(w http.ResponseWriter, r *http.Request) {
			_, region := signature(r)
			got = append(got, r.URL.Host+r.URL.Path+" in "+region)
			if r.URL.Query().Has("location") {
				fmt.Fprint(w, "<LocationConstraint>eu-west-1</LocationConstraint>")
			}
		}, strings.Fields(settings)...)
		if err := s.Put(t.Context(), "k/a", []byte("a")); err != nil || strings.Join(got, ", ") != want {
			t.Errorf("%s: got %q, want %q; %v", settings, got, want, err)
		}
	}
}

func TestBucketInAnotherRegionThanTheMachine(t *testing.T) {
	redirects := 0
	handle := func(w http.ResponseWriter, r *http.Request) {
		switch _, region := signature(r); {
		case region != "eu-west-1":
			redirects++
			w.Header().Set("X-Amz-Bucket-Region", "eu-west-1")
			refuse(w, http.StatusMovedPermanently, "PermanentRedirect", "use another endpoint")
		case r.URL.Path == "/":
			fmt.Fprint(w, "<ListBucketResult></ListBucketResult>")
		case r.Method == http.MethodDelete:
			w.WriteHeader(http.StatusNoContent)
		default:
			w.Header().Set("Content-Length", "0")
		}
	}
	ctx := t.Context()
	for name, request := range map[string]func(Store) error{
		"put":    func(s Store) error { return s.Put(ctx, "k/a", []byte("a")) },
		"delete": func(s Store) error { return s.Delete(ctx, "k/a") },
		"get":    func(s Store) error { _, err := s.Get(ctx, "k/a", 0, 1); return err },
		"list":   func(s Store) error { _, _, err := s.List(ctx, "k", ""); return err },
	} {
		redirects = 0
		s := openMock(t, handle, "AWS_REGION=us-west-2")
		if err := errors.Join(request(s), request(s)); err != nil || redirects != 1 {
			t.Errorf("%s: %d redirects, want 1; %v", name, redirects, err)
		}
		err := request(openMock(t, handle, "peregrine.tierRegion=us-west-2"))
		testutil.Contains(t, name+" in a wrong region", fmt.Sprint(err), "set peregrine.tierRegion to eu-west-1")
	}
}

func TestErrorsKeepTheirCause(t *testing.T) {
	for _, c := range []struct{ code, setting, want string }{
		{"AccessDenied", "", "access denied (AccessDenied): no kms:GenerateDataKey; check the credentials"},
		{"AccessDenied", "AWS_ACCESS_KEY_ID=", "missing: no such file or directory, and 503 Service Unavailable"},
		{"RequestTimeTooSkewed", "", "correct the clock"},
		{"PathStyleDomainForbidden", "", "peregrine.tierAddressing=host"},
	} {
		s := openMock(t, func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == rolePath {
				w.WriteHeader(http.StatusServiceUnavailable)
			} else {
				refuse(w, http.StatusForbidden, c.code, "no kms:GenerateDataKey")
			}
		}, "peregrine.tierRegion=us-west-2", c.setting)
		err := s.Put(t.Context(), "k/a", []byte("a"))
		testutil.Contains(t, "the error", fmt.Sprint(err), c.want)
		testutil.Equal(t, "whether the error looks like an expired object", errors.Is(err, fs.ErrNotExist), false)
	}
}

func TestCredentialsOutlastAFailedRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var signedWith string
		searches, isDown := 0, false
		s := openMock(t, func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != rolePath {
				signedWith, _ = signature(r)
				return
			}
			searches++
			if isDown {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			fmt.Fprintf(w, `{"AccessKeyId": "key%d", "SecretAccessKey": "s", "Expiration": %q}`, searches,
				time.Now().Add(time.Hour).Format(time.RFC3339))
		}, "peregrine.tierRegion=us-west-2", "AWS_ACCESS_KEY_ID=")

		for _, step := range []struct {
			after  time.Duration
			isDown bool
			want   string
		}{
			{0, false, "key1 after 1 searches"},
			{40 * time.Minute, true, "key1 after 1 searches"},
			{10 * time.Minute, true, "key1 after 2 searches"},
			{time.Second, true, "key1 after 2 searches"},
			{10 * time.Minute, true, " after 3 searches"},
			{renewalPause, false, "key4 after 4 searches"},
		} {
			time.Sleep(step.after)
			isDown = step.isDown
			err := s.Put(t.Context(), "k/a", []byte("a"))
			if got := fmt.Sprintf("%s after %d searches", signedWith, searches); got != step.want || err != nil {
				t.Fatalf("got %q, want %q; %v", got, step.want, err)
			}
		}
	})
}

func TestDeletionOfVersions(t *testing.T) {
	for _, c := range []struct {
		versions string // of the object, the newest first
		status   int    // of a deletion that names a version
		want     string
	}{
		{"", 0, "deleted [object]: <nil>"},
		{"v2 v1", http.StatusNoContent, "deleted [v2 v1]: <nil>"},
		{"v1", http.StatusForbidden, "deleted [object]: " + ErrVersionKept.Error()},
		{"v1", http.StatusNotImplemented, "deleted [object]: <nil>"},
		// A marker would hide the object from the next garbage collection.
		{"v1", http.StatusConflict, "deleted []: not now"},
	} {
		versions := strings.Split(c.versions, " ")
		var deleted []string
		s := openMock(t, func(w http.ResponseWriter, r *http.Request) {
			switch version := r.URL.Query().Get("versionId"); {
			case len(versions) == 0:
				w.WriteHeader(http.StatusNotFound)
			case r.Method == http.MethodHead:
				w.Header().Set("X-Amz-Version-Id", versions[0])
			case version == "":
				deleted = append(deleted, "object")
				w.WriteHeader(http.StatusNoContent)
			case c.status == http.StatusNoContent:
				deleted = append(deleted, version)
				versions = versions[1:]
				w.WriteHeader(c.status)
			default:
				refuse(w, c.status, "Refused", "not now")
			}
		}, "peregrine.tierRegion=us-west-2")
		err := s.Delete(t.Context(), "k/a")
		testutil.Equal(t, fmt.Sprint(c.versions, " with ", c.status), fmt.Sprintf("deleted %v: %v", deleted, err), c.want)
	}
}

func TestDeletionWhereAMissingKeyIsForbidden(t *testing.T) {
	exists, mayDelete := true, true
	s := openMock(t, func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Method == http.MethodHead && exists:
			w.Header().Set("X-Amz-Version-Id", "v1")
		case r.Method == http.MethodDelete && mayDelete:
			exists = false
			w.WriteHeader(http.StatusNoContent)
		default:
			refuse(w, http.StatusForbidden, "AccessDenied", "no")
		}
	}, "peregrine.tierRegion=us-west-2")
	testutil.Must(t, s.Delete(t.Context(), "k/a"))
	testutil.Equal(t, "whether the object exists", exists, false)
	testutil.Must(t, s.Delete(t.Context(), "k/a"))
	mayDelete = false
	testutil.Contains(t, "the error without the right to delete", fmt.Sprint(s.Delete(t.Context(), "k/a")), "access denied")
}
