package console

import (
	"cmp"
	"maps"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/broker"
	"peregrine/broker/monitor"
)

// request is one API request.
type request struct {
	query  url.Values
	broker *broker.Broker
	view   *monitor.Monitor
	err    error // of the first invalid parameter; it replaces the result
}

// number returns a parameter from 0 to most, or otherwise if it is absent or invalid.
func (r *request) number(name string, otherwise, most int64) int64 {
	text := r.query.Get(name)
	if text == "" {
		return otherwise
	}
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || n < 0 || n > most {
		r.err = cmp.Or(r.err, invalid("%s must be a number from 0 to %d", name, most))
		return otherwise
	}
	return n
}

// matches reports whether one of texts contains the parameter q, ignoring case.
func (r *request) matches(texts ...string) bool {
	q := r.query.Get("q")
	return q == "" || slices.ContainsFunc(texts, func(text string) bool {
		return len(q) <= len(text) && strings.Contains(strings.ToLower(text), strings.ToLower(q))
	})
}

// page is a part of a list.
type page[T any] struct {
	Time    int64 `json:"time"` // epoch ms, for computing rates
	Total   int   `json:"total"`
	Offset  int   `json:"offset"`
	Items   []T   `json:"items"`
	LeftOut int   `json:"leftOut,omitempty"` // subscriptions whose lag is missing because of a limit
}

// pageOf applies the parameters sort, offset and limit. sort names one of keys and orders by it,
// largest first. Without it, all keeps its order.
func pageOf[T any](r *request, all []T, keys map[string]func(T) int64) *page[T] {
	if name := r.query.Get("sort"); keys[name] != nil {
		key := keys[name]
		slices.SortStableFunc(all, func(a, b T) int { return cmp.Compare(key(b), key(a)) })
	} else if name != "" {
		r.err = cmp.Or(r.err, invalid("sort must be one of %v", slices.Sorted(maps.Keys(keys))))
	}
	from := min(int(r.number("offset", 0, math.MaxInt32)), len(all))
	to := min(from+int(r.number("limit", itemsDefault, itemsMax)), len(all))
	return &page[T]{Time: time.Now().UnixMilli(), Total: len(all), Offset: from, Items: append([]T{}, all[from:to]...)}
}
