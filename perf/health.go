package perf

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
)

// Readiness describes whether the server can take client traffic.
type Readiness struct {
	Ready bool `json:"ready"`
	// Code is a stable, machine-readable reason such as "starting" or "disk_full".
	Code   string `json:"code,omitempty"`
	Reason string `json:"reason,omitempty"` // human-readable; set when not ready
	// Percent is the progress of startup or recovery, from 0 to 100. It is negative if unknown.
	Percent int `json:"-"`
	// IsOnlyFull means that the server would be ready if its disk were not full.
	IsOnlyFull bool `json:"-"`
}

// MarshalJSON omits "percent" if it is negative.
func (r Readiness) MarshalJSON() ([]byte, error) {
	type plain Readiness
	doc := struct {
		plain
		Percent *int `json:"percent,omitempty"`
	}{plain: plain(r)}
	if r.Percent >= 0 {
		doc.Percent = &r.Percent
	}
	return json.Marshal(doc)
}

// Livez responds with 200 unless live returns an error, which means that a restart is needed.
func Livez(live func() error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := live(); err != nil {
			writeHealth(w, r, http.StatusServiceUnavailable, "not live: "+err.Error(), map[string]any{"live": false, "reason": err.Error()})
			return
		}
		writeHealth(w, r, http.StatusOK, "live", map[string]any{"live": true})
	}
}

// Readyz responds with 200 when ready, and otherwise with 503, the reason and the progress. With
// exclude=disk_full in the query, a full disk does not count. All replicas fill their disks at
// about the same time, and a load balancer must still bring the consumers to them.
func Readyz(ready func() Readiness) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		state := ready()
		if state.IsOnlyFull && r.URL.Query().Get("exclude") == "disk_full" {
			state = Readiness{Ready: true, Percent: -1}
		}
		if state.Ready {
			writeHealth(w, r, http.StatusOK, "ready", state)
			return
		}
		if state.Reason == "" {
			state.Code = "starting"
			state.Reason = "starting"
		}
		text := "not ready: " + state.Reason
		if state.Percent >= 0 {
			text = fmt.Sprintf("%s, %d %%", text, state.Percent)
		}
		writeHealth(w, r, http.StatusServiceUnavailable, text, state)
	}
}

// writeHealth writes doc as JSON if requested through Accept or ?format=json, and text otherwise.
func writeHealth(w http.ResponseWriter, r *http.Request, status int, text string, doc any) {
	w.Header().Set("Cache-Control", "no-store")
	if r.URL.Query().Get("format") == "json" || strings.Contains(r.Header.Get("Accept"), "application/json") {
		body, err := json.Marshal(doc)
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		_, _ = w.Write(append(body, '\n')) // fails only if the client is gone
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(status)
	_, _ = fmt.Fprintln(w, text)
}
