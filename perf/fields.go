package perf

import (
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"

	"peregrine/internal/stagetime"
)

// namePrefix starts the name of every metric of a Source.
const namePrefix = "peregrine_"

// Source provides snapshots of type T, from which metrics take their values.
type Source[T any] struct {
	registry *Registry
	list     func(add func(labels string, stats *T))
}

// RegisterFields registers a metric for each tagged field of the struct T and of the exported
// structs that it contains by value:
//
//	Acked  uint64 `metric:"pop_acked_total" help:"popped messages acknowledged"`
//	Behind int64  `metric:"timers_behind_seconds" unit:"ms" help:"delay of the next timer"`
//
// The name gets the prefix peregrine_. It is a counter if it ends in _total, and otherwise a gauge.
// A field is an integer, a bool (0 or 1), a time.Duration, or a stagetime.Times, which makes a
// histogram. The last two, and an integer with unit:"ms", are reported in seconds. metric:"-"
// leaves a nested struct out.
//
// list is called once per metric and scrape, and must be safe for concurrent use. It calls add once
// per series, with a result of Labels or "". If it does not call add, the metric has no series.
//
// RegisterFields panics if a tag is malformed, a name is taken or T has no tagged field.
func RegisterFields[T any](r *Registry, list func(add func(labels string, stats *T))) Source[T] {
	s := Source[T]{registry: r, list: list}
	fields := taggedFields(reflect.TypeFor[T](), nil)
	if len(fields) == 0 {
		panic(fmt.Sprintf("BUG: %v has no field with a metric tag", reflect.TypeFor[T]()))
	}
	for _, field := range fields {
		s.registerField(field)
	}
	return s
}

// Computed registers a metric whose value is not simply a field. Its name follows the same rules.
func (s Source[T]) Computed(name, help string, value func(*T) float64) {
	s.registry.Series(namePrefix+name, help, strings.HasSuffix(name, "_total"), func(add func(string, float64)) {
		s.list(func(labels string, stats *T) { add(labels, value(stats)) })
	})
}

func (s Source[T]) registerField(field reflect.StructField) {
	name := field.Tag.Get("metric")
	help := field.Tag.Get("help")
	valueIn := func(stats *T) reflect.Value { return reflect.ValueOf(stats).Elem().FieldByIndex(field.Index) }
	if field.Type != timesType {
		s.Computed(name, help, func(stats *T) float64 { return number(valueIn(stats)) / divisor(field) })
		return
	}

	bounds := stagetime.Bounds()
	s.registry.add(namePrefix+name, help, Histogram, func(p *Page, _ string) {
		s.list(func(labels string, stats *T) {
			times := valueIn(stats).Interface().(stagetime.Times)
			p.Buckets(labels, bounds, times.Buckets[:], float64(times.SumNs)/1e9)
		})
	})
}

var (
	timesType    = reflect.TypeFor[stagetime.Times]()
	durationType = reflect.TypeFor[time.Duration]()
)

// taggedFields returns the fields of t that are metrics. path leads from the outermost struct to t,
// and the Index of each result starts with it.
func taggedFields(t reflect.Type, path []int) (tagged []reflect.StructField) {
	for field := range t.Fields() {
		field.Index = slices.Concat(path, field.Index)
		switch {
		case field.Tag.Get("metric") == "-":
		case hasMetricKeys(field.Tag):
			if problem := checkTag(field); problem != "" {
				panic(fmt.Sprintf("BUG: metric tag of %v.%s: %s", t, field.Name, problem))
			}
			tagged = append(tagged, field)
		case field.Type.Kind() == reflect.Struct && field.IsExported():
			tagged = append(tagged, taggedFields(field.Type, field.Index)...)
		}
	}
	return tagged
}

// hasMetricKeys looks at the raw text, because StructTag.Get hides a misspelt key or a missing
// quote, and the metric would silently be missing.
func hasMetricKeys(tag reflect.StructTag) bool {
	return strings.Contains(string(tag), "metric:") || strings.Contains(string(tag), "help:")
}

var (
	tagPattern = regexp.MustCompile(`^metric:"[a-z][a-z0-9_]*"( unit:"ms")? help:"[^"]+"$`)
	// secondsPattern matches the name of a metric that is measured in seconds.
	secondsPattern = regexp.MustCompile(`_seconds(_total)?$`)
)

// checkTag returns what is wrong with the tag of a field, or "".
func checkTag(field reflect.StructField) (problem string) {
	zero := reflect.Zero(field.Type)
	isInteger := zero.CanInt() || zero.CanUint()
	isTime := field.Type == timesType || field.Type == durationType
	hasUnit := field.Tag.Get("unit") != ""
	switch {
	case !tagPattern.MatchString(string(field.Tag)):
		return `want metric:"lower_case_name", then optionally unit:"ms", then help:"text"`
	case !field.IsExported():
		return "the field is not exported"
	case !isInteger && !isTime && zero.Kind() != reflect.Bool:
		return "the field is not an integer, a bool, a time.Duration or a stagetime.Times"
	case hasUnit && (isTime || !isInteger):
		return "only a plain integer takes a unit"
	case (isTime || hasUnit) && !secondsPattern.MatchString(field.Tag.Get("metric")):
		return "the value is reported in seconds, so the name must end in _seconds"
	}
	return ""
}

// divisor returns how many of a field's units make one unit of its metric.
func divisor(field reflect.StructField) float64 {
	switch {
	case field.Type == durationType:
		return 1e9
	case field.Tag.Get("unit") == "ms":
		return 1000
	}
	return 1
}

// number returns the value of an integer or a bool.
func number(v reflect.Value) float64 {
	switch {
	case v.CanInt():
		return float64(v.Int())
	case v.CanUint():
		return float64(v.Uint())
	case v.Bool():
		return 1
	}
	return 0
}
