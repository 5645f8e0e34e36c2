package perf

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"peregrine/internal/stagetime"
)

type InnerStats struct {
	Depth int `metric:"depth" help:"nested"`
}

type outerStats struct {
	InnerStats
	Acked    uint64          `metric:"acked_total" help:"a counter"`
	Paused   bool            `metric:"paused" help:"a flag"`
	BehindMs int64           `metric:"behind_seconds" unit:"ms" help:"milliseconds"`
	Lag      time.Duration   `metric:"lag_seconds" help:"a duration"`
	Waits    stagetime.Times `metric:"wait_seconds" help:"a histogram"`
	Untagged int             `json:"untagged"`
	LeftOut  InnerStats      `metric:"-"`
	Pointer  *InnerStats
}

func pageOf(t *testing.T, r *Registry) string {
	t.Helper()
	var page strings.Builder
	if err := r.Write(&page); err != nil {
		t.Fatal(err)
	}
	return page.String()
}

func TestTaggedFieldsAreMetrics(t *testing.T) {
	stats := outerStats{InnerStats: InnerStats{Depth: -3}, Paused: true, BehindMs: 1500, Lag: time.Second / 4, Untagged: 2}
	stats.Waits.Buckets[1] = 2
	stats.Waits.SumNs = 5e8
	r := NewRegistry()
	source := RegisterFields(r, func(add func(string, *outerStats)) { add("", &stats) })
	source.Computed("doubled_total", "computed", func(s *outerStats) float64 { return float64(2 * s.Untagged) })
	stats.Acked = 7 // values are read by the scrape

	page := pageOf(t, r)
	for _, want := range []string{
		"# HELP peregrine_acked_total a counter\n# TYPE peregrine_acked_total counter\nperegrine_acked_total 7\n",
		"# TYPE peregrine_depth gauge\nperegrine_depth -3\n",
		"\nperegrine_paused 1\n",
		"\nperegrine_behind_seconds 1.5\n",
		"\nperegrine_lag_seconds 0.25\n",
		"# TYPE peregrine_wait_seconds histogram\n",
		"\nperegrine_wait_seconds_bucket{le=\"2e-06\"} 2\n",
		"\nperegrine_wait_seconds_sum 0.5\nperegrine_wait_seconds_count 2\n",
		"# TYPE peregrine_doubled_total counter\nperegrine_doubled_total 4\n",
	} {
		if !strings.Contains(page, want) {
			t.Errorf("missing %q in\n%s", want, page)
		}
	}
	if got := strings.Count(page, "# TYPE peregrine_"); got != 7 {
		t.Errorf("%d metrics, want 7", got)
	}
}

func TestSourceHasOneSeriesPerSnapshot(t *testing.T) {
	var levels []InnerStats
	r := NewRegistry()
	RegisterFields(r, func(add func(string, *InnerStats)) {
		for i := range levels {
			add(Labels("", "level", fmt.Sprint(i)), &levels[i])
		}
	})
	if page := pageOf(t, r); !strings.Contains(page, "# TYPE peregrine_depth gauge") || strings.Contains(page, "\nperegrine_depth") {
		t.Errorf("want a description without series:\n%s", page)
	}
	levels = []InnerStats{{5}, {6}}
	if page := pageOf(t, r); !strings.Contains(page, "peregrine_depth{level=\"0\"} 5\nperegrine_depth{level=\"1\"} 6\n") {
		t.Errorf("want two series:\n%s", page)
	}
}

func wantPanic(t *testing.T, text string, f func()) {
	t.Helper()
	defer func() {
		t.Helper()
		if got := fmt.Sprint(recover()); !strings.Contains(got, text) {
			t.Errorf("got the panic %q, want %q", got, text)
		}
	}()
	f()
}

func TestBadMetricTagPanics(t *testing.T) {
	const malformed = "want metric:"
	for _, c := range []struct {
		value     any
		tag, want string
	}{
		{0, `metric:"a"`, malformed},
		{0, `metric:"a" help:""`, malformed},
		{0, `metrics:"a" help:"h"`, malformed},
		{0, `metric:a help:"h"`, malformed},
		{0, `metric:"a b" help:"h"`, malformed},
		{0, `metric:"a_seconds" unit:"us" help:"h"`, malformed},
		{"", `metric:"a" help:"h"`, "not an integer"},
		{InnerStats{}, `metric:"a" help:"h"`, "not an integer"},
		{time.Second, `metric:"a_seconds" unit:"ms" help:"h"`, "takes a unit"},
		{time.Second, `metric:"a" help:"h"`, "must end in _seconds"},
		{0, `metric:"a_ms" unit:"ms" help:"h"`, "must end in _seconds"},
	} {
		t.Run(c.tag, func(t *testing.T) {
			field := reflect.StructField{Name: "Field", Type: reflect.TypeOf(c.value), Tag: reflect.StructTag(c.tag)}
			wantPanic(t, c.want, func() { taggedFields(reflect.StructOf([]reflect.StructField{field}), nil) })
		})
	}

	type private struct {
		n int `metric:"n" help:"h"`
	}
	type twice struct{ A, B InnerStats }
	wantPanic(t, "private.n: the field is not exported", func() {
		RegisterFields(NewRegistry(), func(add func(string, *private)) { add("", &private{n: 1}) })
	})
	wantPanic(t, "registered twice", func() { RegisterFields[twice](NewRegistry(), nil) })
	wantPanic(t, "no field with a metric tag", func() { RegisterFields[time.Time](NewRegistry(), nil) })
}
