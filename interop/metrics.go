//go:build integration

package interop

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

// AwaitMetrics scrapes /metrics for up to 30 seconds until done accepts the values, and returns
// them by series.
func AwaitMetrics(t *testing.T, broker *Peregrine, done func(map[string]float64) bool) map[string]float64 {
	t.Helper()
	var last map[string]float64
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(100 * time.Millisecond) {
		values, err := scrape(broker)
		if err != nil {
			t.Fatal(err)
		}
		if last = values; done(values) {
			return values
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for metrics: %v\n%s", interesting(last), goroutinesOf(broker))
		}
	}
}

// goroutinesOf returns the broker's stacks, or why it cannot.
func goroutinesOf(broker *Peregrine) string {
	response, err := http.Get("http://" + broker.HTTPAddr() + "/debug/pprof/goroutine?debug=1")
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	stacks, _ := io.ReadAll(io.LimitReader(response.Body, 64<<10))
	return string(stacks)
}

func interesting(values map[string]float64) map[string]float64 {
	some := map[string]float64{}
	for name, value := range values {
		if strings.HasPrefix(name, "peregrine_") && value != 0 {
			some[name] = value
		}
	}
	return some
}

// scrape returns the values of /metrics by series.
func scrape(broker *Peregrine) (map[string]float64, error) {
	response, err := http.Get("http://" + broker.HTTPAddr() + "/metrics")
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	values := map[string]float64{}
	lines := bufio.NewScanner(io.LimitReader(response.Body, 4<<20))
	for lines.Scan() {
		line := lines.Text()
		at := strings.LastIndexByte(line, ' ')
		if strings.HasPrefix(line, "#") || at < 0 {
			continue
		}
		var value float64
		if _, err := fmt.Sscan(line[at+1:], &value); err != nil {
			return nil, fmt.Errorf("line %q: %w", line, err)
		}
		values[line[:at]] = value
	}
	return values, lines.Err()
}

// Readiness queries /readyz in JSON format.
func Readiness(t *testing.T, p *Peregrine) (ready bool, code string) {
	t.Helper()
	response, err := http.Get("http://" + p.HTTPAddr() + "/readyz?format=json")
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	var resp struct {
		Ready bool
		Code  string
	}
	if err := json.NewDecoder(response.Body).Decode(&resp); err != nil || resp.Ready != (response.StatusCode == http.StatusOK) {
		t.Fatalf("status %d, %+v, %v", response.StatusCode, resp, err)
	}
	return resp.Ready, resp.Code
}

// GetOK sends a GET request, and returns an error unless the status is 200.
func GetOK(url string) error {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: CallTimeout}
	response, err := client.Get(url)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	return Unless(response.StatusCode == http.StatusOK, "%s", response.Status)
}
