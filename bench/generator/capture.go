package generator

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/bench/cpuprofile"
	"peregrine/bench/report"
	"peregrine/internal/loop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	profileBytesMax   = 256 << 20
	ProfileSecondsMax = 30 // a broker may impose a lower limit
	profileSlack      = 10 * time.Second
)

// capture fetches profiles from a broker's /debug/pprof/ during a run.
type capture struct {
	dir, addr string             // without dir, only the CPU profile is fetched
	tls       func() *tls.Config // nil for plaintext
	user      wire.Credentials
	done      chan error
	// cpu is the CPU profile, once the capture is done. It is kept in memory because the file in
	// dir could be left from an earlier run.
	cpu []byte
	// cpuTime returns the CPU time of the broker's process, or 0. used is its growth during the
	// profile.
	cpuTime func() time.Duration
	used    time.Duration
}

// beginCapture starts the profiles that the options ask for. It returns nil if there will be none.
func (r *run) beginCapture(ctx context.Context, rep *report.Report) (*capture, error) {
	o := &r.opts
	if o.ProfileDir == "" {
		return nil, nil
	}
	c, err := newCapture(o, r.targets[0])
	if errors.Is(err, errNoHTTPPort) {
		rep.ProfileMissing = "no profile: " + err.Error()
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	c.begin(ctx, o.Warmup, max(1, min(int(o.Duration.Seconds()), ProfileSecondsMax)))
	return c, nil
}

var errNoHTTPPort = errors.New("the broker names no HTTP port on this machine; if it is peregrine, set --profile-http")

func newCapture(o *Options, t *target) (*capture, error) {
	if err := os.MkdirAll(cmp.Or(o.ProfileDir, "."), 0o755); err != nil {
		return nil, fmt.Errorf("--profile: %w", err)
	}
	addr := o.ProfileHTTP
	if addr == "" && isLocal(t.ap.Addr()) {
		// Find the HTTP port automatically only for a broker on this machine, because the request
		// for a profile may carry a password in clear text.
		settings, _ := brokerSettings(t.control)
		addr = localHTTPAddr(settings["peregrine.http"])
	}
	if addr == "" {
		return nil, errNoHTTPPort
	}
	broker := t.endpoint
	return &capture{dir: o.ProfileDir, addr: addr, tls: o.Security.TLS, user: cmp.Or(o.ProfileUser, o.Security.Credentials),
		cpuTime: func() time.Duration { return broker.cpuTime(o.Security) }}, nil
}

// cpuTime asks over a new connection, because the run uses its own meanwhile.
func (t endpoint) cpuTime(s client.Security) time.Duration {
	c, err := t.dialControl(s)
	if err != nil {
		return 0
	}
	defer c.Close()
	_, info, _ := runtimeInfo(c)
	used, _ := strconv.ParseInt(info[CPUKey], 10, 64)
	return time.Duration(used)
}

// isLocal reports whether addr belongs to this machine.
func isLocal(addr netip.Addr) bool {
	own, _ := net.InterfaceAddrs()
	return addr.IsLoopback() || slices.ContainsFunc(own, func(a net.Addr) bool {
		network, ok := a.(*net.IPNet)
		return ok && network.IP.Equal(addr.AsSlice())
	})
}

// localHTTPAddr returns the address on this machine for a value of peregrine.http, or "".
func localHTTPAddr(setting string) string {
	if !strings.Contains(setting, ":") {
		setting = ":" + setting
	}
	ap, err := resolve(setting)
	switch {
	case err != nil || ap.Port() == 0:
		return ""
	case ap.Addr().IsUnspecified():
		return fmt.Sprint("127.0.0.1:", ap.Port())
	case isLocal(ap.Addr()):
		return ap.String()
	}
	return ""
}

// wait returns once the profiles are saved. It returns the summary of the CPU profile even if
// another one has failed.
func (c *capture) wait() (*cpuprofile.Profile, error) {
	failed := <-c.done
	if c.cpu == nil {
		return nil, failed
	}
	summary, err := cpuprofile.Read(bytes.NewReader(c.cpu))
	if err != nil {
		return nil, errors.Join(failed, fmt.Errorf("profile cpu: %w", err))
	}
	summary.Used = c.used
	return summary, failed
}

// begin starts profiling in the background after the delay from.
func (c *capture) begin(ctx context.Context, from time.Duration, seconds int) {
	c.done = make(chan error, 1)
	go func() {
		if !loop.Sleep(ctx, from) {
			c.done <- ctx.Err()
			return
		}
		ctx, cancel := context.WithTimeout(ctx, time.Duration(seconds)*time.Second+profileSlack)
		defer cancel()
		sampled := map[string]string{"profile": "cpu", "block": "block", "mutex": "mutex"}
		if c.dir == "" {
			sampled = map[string]string{"profile": "cpu"}
		}
		before := c.cpuTime()
		fetched := make(chan error, len(sampled))
		for what, name := range sampled {
			go func() { fetched <- c.fetch(ctx, fmt.Sprint(what, "?seconds=", seconds), name) }()
		}
		var all error
		for range sampled {
			all = errors.Join(all, <-fetched)
		}
		if before > 0 {
			c.used = max(c.cpuTime()-before, 0)
		}
		if c.dir != "" {
			all = errors.Join(all, c.fetch(ctx, "heap", "heap"))
		}
		c.done <- all
	}()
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
	if name == "cpu" {
		c.cpu = body
	}
	if c.dir == "" {
		return nil
	}
	return os.WriteFile(filepath.Join(c.dir, name+".pprof"), body, 0o644)
}

// ProfileLive profiles the broker at o.Addr for o.Duration, under its own traffic.
func ProfileLive(ctx context.Context, o *Options) (*report.LiveProfile, error) {
	p := &report.LiveProfile{Seconds: int(o.Duration.Seconds())}
	t, err := directTarget(o.Addr, 0)
	if err != nil {
		return nil, err
	}
	defer t.close()
	p.Broker, err = t.open(o)
	if err != nil {
		return nil, err
	}
	profiles, err := newCapture(o, t)
	if err != nil {
		return nil, err
	}
	before, err := DescribeBroker(o)
	if err != nil {
		return nil, err
	}
	profiles.begin(ctx, 0, p.Seconds)
	p.Profile, err = profiles.wait()
	if ctx.Err() != nil {
		return nil, ErrInterrupted
	} else if err != nil {
		return nil, err
	}
	after, err := DescribeBroker(o)
	if err != nil {
		return nil, err
	}

	const storedKey = "msgPutTotalTodayNow" // it counts from the start of the broker
	p.Rate = (after.Number(storedKey, 0) - before.Number(storedKey, 0)) / float64(p.Seconds)
	p.BrokerCPU = &report.BrokerCPU{Cores: cmp.Or(p.Profile.Used, p.Profile.Sampled).Seconds() / float64(p.Seconds)}
	if p.Rate > 0 {
		p.BrokerCPU.PerMessageNs = 1e9 * p.BrokerCPU.Cores / p.Rate
	}
	return p, nil
}
