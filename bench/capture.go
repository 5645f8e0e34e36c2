package bench

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"peregrine/wire"
)

const (
	profileBytesMax   = 256 << 20
	profileSecondsMax = 30 // a broker may impose a lower limit
	profileSlack      = 10 * time.Second
)

// capture fetches profiles from a broker's /debug/pprof/ during a run.
type capture struct {
	dir, addr string
	tls       func() *tls.Config // nil for plaintext
	user      wire.Credentials
	done      chan error
}

// begin creates the directory and starts profiling in the background after the delay from. Fetch
// errors are reported through c.done.
func (c *capture) begin(ctx context.Context, from time.Duration, seconds int) error {
	if err := os.MkdirAll(c.dir, 0o755); err != nil {
		return fmt.Errorf("--profile: %w", err)
	}
	c.done = make(chan error, 1)
	go func() {
		select {
		case <-ctx.Done():
			c.done <- ctx.Err()
			return
		case <-time.After(from):
		}
		ctx, cancel := context.WithTimeout(ctx, time.Duration(seconds)*time.Second+profileSlack)
		defer cancel()
		sampled := map[string]string{"profile": "cpu", "block": "block", "mutex": "mutex"}
		fetched := make(chan error, len(sampled))
		for what, name := range sampled {
			go func() { fetched <- c.fetch(ctx, fmt.Sprint(what, "?seconds=", seconds), name) }()
		}
		var all error
		for range sampled {
			all = errors.Join(all, <-fetched)
		}
		c.done <- errors.Join(all, c.fetch(ctx, "heap", "heap"))
	}()
	return nil
}

func (c *capture) fetch(ctx context.Context, what, name string) error {
	scheme, transport := "http://", &http.Transport{DisableKeepAlives: true}
	if c.tls != nil {
		scheme = "https://"
		transport.TLSClientConfig = c.tls()
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+c.addr+"/debug/pprof/"+what, nil)
	if err != nil {
		return fmt.Errorf("--profile-http: %w", err)
	}
	if c.user.AccessKey != "" {
		req.SetBasicAuth(c.user.AccessKey, c.user.SecretKey)
	}
	res, err := (&http.Client{Transport: transport}).Do(req)
	if err != nil {
		return fmt.Errorf("profile %s: %w", name, err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, profileBytesMax))
	if err == nil && res.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %.200s", res.Status, body)
	}
	if err != nil {
		return fmt.Errorf("profile %s: %w", name, err)
	}
	return os.WriteFile(filepath.Join(c.dir, name+".pprof"), body, 0o644)
}
