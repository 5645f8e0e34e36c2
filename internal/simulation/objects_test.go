package simulation

import (
	"bytes"
	"encoding/xml"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"

	"peregrine/internal/config"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/tiered/objstore"
	"peregrine/store/tiered/tiertest"
)

const bucketPath, keyPrefix = "/bucket/", "tier/"

// s3Credentials are in the environment of each run, so that it looks for no others.
var s3Credentials = []string{"AWS_SHARED_CREDENTIALS_FILE=testdata/s3.ini", "AWS_PROFILE=default"}

// newObjects returns an empty object store. The kinds directory and s3 use the broker's own code
// for those. Most runs have neither, because a map is faster.
func newObjects(kind string) objstore.Store {
	cfg := new(config.Config)
	switch kind {
	case "directory":
		cfg.Tier = "/tier"
	case "s3":
		cfg.Tier = "s3:/" + bucketPath + keyPrefix
		cfg.TierEndpoint = "http://s3.invalid"
		cfg.TierRegion = "simulated"
		transport := new(http.Transport)
		transport.RegisterProtocol("http", s3Service{tiertest.NewMemory()})
		// A run has its process to itself.
		minio.DefaultTransport = func(bool) (*http.Transport, error) { return transport, nil }
	default:
		return tiertest.NewMemory()
	}
	objects, err := objstore.Open(faultfs.New(), cfg)
	if err != nil {
		panic(err)
	}
	return objects
}

// s3Service answers the four requests of S3 that the tier makes. Package interop has a real server.
type s3Service struct{ objects objstore.Store }

func (s s3Service) RoundTrip(r *http.Request) (_ *http.Response, err error) {
	w := httptest.NewRecorder()
	name := strings.TrimPrefix(r.URL.Path, bucketPath+keyPrefix)
	switch {
	case r.Method == http.MethodPut:
		data, _ := io.ReadAll(r.Body) // it is in memory
		err = s.objects.Put(r.Context(), name, data)
	case r.Method == http.MethodDelete:
		err = s.objects.Delete(r.Context(), name)
		w.WriteHeader(http.StatusNoContent)
	case r.URL.Path == bucketPath:
		err = s.list(w, r)
	default:
		err = s.get(w, r, name)
	}
	if err != nil {
		return nil, err
	}
	return w.Result(), nil
}

func (s s3Service) get(w http.ResponseWriter, r *http.Request, name string) error {
	data, err := s.objects.Get(r.Context(), name, 0, math.MaxInt32)
	if err != nil {
		w.WriteHeader(http.StatusNotFound)
		return r.Context().Err()
	}
	http.ServeContent(w, r, "", time.Now(), bytes.NewReader(data))
	return nil
}

func (s s3Service) list(w http.ResponseWriter, r *http.Request) error {
	type content struct {
		Key          string
		LastModified time.Time
	}
	var result struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []content
	}
	argument := func(name string) string { return strings.TrimPrefix(r.URL.Query().Get(name), keyPrefix) }
	objects, _, err := s.objects.List(r.Context(), strings.TrimSuffix(argument("prefix"), "/"), argument("start-after"))
	if err != nil {
		return err
	}
	for _, o := range objects {
		modified, _ := o.Modified(r.Context()) // it is in memory
		result.Contents = append(result.Contents, content{keyPrefix + o.Name, modified})
	}
	return xml.NewEncoder(w).Encode(result)
}
