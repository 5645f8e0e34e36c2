package doctor

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/store/tiered"
)

func TestBucketIsProbedForEachPermission(t *testing.T) {
	// With keys, nothing asks for the credentials of a role.
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	for _, c := range []struct{ denied, verdict, text string }{
		{"nothing", "tier ok", "is reachable"},
		{"PUT", "tier fail", "put probe/permissions: access denied"},
		{"DELETE", "tier fail", "delete probe/permissions: access denied"},
		{"versionId", "tier warn", "keeps the versions"},
	} {
		service := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
			w.Header().Set("X-Amz-Version-Id", "1")
			switch {
			case strings.Contains(r.Method+r.URL.RawQuery, c.denied):
				w.WriteHeader(http.StatusForbidden)
			case r.Method == http.MethodDelete:
				w.WriteHeader(http.StatusNoContent)
			case r.Method == http.MethodGet:
				fmt.Fprint(w, "<ListBucketResult></ListBucketResult>")
			}
		}))
		cfg := new(config.Config)
		cfg.StorePathRootDir = t.TempDir()
		cfg.Tier = "s3://bucket/p"
		cfg.TierRegion = "r"
		cfg.TierEndpoint = service.URL
		args := fmt.Sprintf("--store %s peregrine.tier=%s peregrine.tierRegion=r peregrine.tierEndpoint=%s",
			cfg.StorePathRootDir, cfg.Tier, cfg.TierEndpoint)
		expect(t, run(t, args), c.verdict, c.text)
		if err := tiered.Check(sysio.OS{}, cfg); (err != nil) != (c.verdict == "tier fail") {
			t.Errorf("with %s denied, the check at the start returns %v", c.denied, err)
		}
		service.Close()
	}
}
