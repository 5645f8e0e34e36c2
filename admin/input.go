package admin

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"peregrine/wire"
)

// LegalName is wire.IsLegalName for a name that is not empty. It also allows the plus sign, which
// is in the names of POP retry topics.
func LegalName(name string) bool {
	return name != "" && wire.IsLegalName(strings.Replace(name, "+", "_", 1))
}

// CheckName returns a usage error unless name is legal. kind is "topic" or "group".
func CheckName(kind, name string) error {
	if !LegalName(name) {
		return Usagef("invalid %s name %q: use letters, digits and _ - %% |", kind, name)
	}
	return nil
}

// Pairs splits KEY=VALUE arguments.
func Pairs(what string, list []string) (map[string]string, error) {
	values := map[string]string{}
	for _, item := range list {
		key, value, ok := strings.Cut(item, "=")
		if !ok || key == "" {
			return nil, Usagef("invalid %s %q: expected KEY=VALUE", what, item)
		}
		values[key] = value
	}
	return values, nil
}

// NewFilter returns the subscription for an SQL92 expression or, if that is empty, for tags.
func NewFilter(topic, tags, sql string) (filter wire.SubscriptionData, err error) {
	if sql != "" {
		filter, err = wire.BuildSubscription(topic, sql, wire.ExpressionSQL92)
	} else {
		filter, err = wire.BuildSubscription(topic, tags, wire.ExpressionTag)
	}
	if err != nil {
		return filter, Usagef("invalid filter: %v", err)
	}
	return filter, nil
}

// CheckSQL has the brokers parse a filter, so that an invalid filter is reported even if no message
// is pulled.
func (c *Client) CheckSQL(ctx context.Context, brokers []Server, filter *wire.SubscriptionData) error {
	body := wire.EncodeBody(wire.CheckClientConfigBody{ClientID: ClientID(), Group: ToolsGroup, SubscriptionData: filter})
	_, err := Each(brokers, func(b Server) (*wire.Command, error) { return c.Call(ctx, b, wire.RequestCheckClientConfig, nil, body) })
	if r, ok := errors.AsType[*Rejection](err); ok && r.code == wire.ResponseSystemError {
		return fmt.Errorf(`%s: %s; allow SQL92 filters with "peregrine config set enablePropertyFilter=true"`, r.from, r.remark)
	}
	return err
}

// days matches the days at the start of a duration.
var days = regexp.MustCompile(`^-?\d{1,5}(\.\d+)?d`)

// ParseDuration is time.ParseDuration with days of 24 hours, as in 1d or 2d12h.
func ParseDuration(text string) (time.Duration, error) {
	return time.ParseDuration(days.ReplaceAllStringFunc(text, func(match string) string {
		count, _ := strconv.ParseFloat(strings.TrimSuffix(match, "d"), 64) // the pattern admits only numbers
		return fmt.Sprintf("%fh", 24*count)
	}))
}

// Position is a place in a queue. It is a pflag.Value.
type Position struct {
	text    string
	offset  int64
	fromEnd bool      // offset is relative to the end
	time    time.Time // replaces offset unless it is zero
}

func (p *Position) String() string { return p.text }

// Type names the value in the help of a flag.
func (p *Position) Type() string { return "POSITION" }

// Set parses beginning, end, an offset, a negative offset from the end, an age or a local time.
func (p *Position) Set(text string) (err error) {
	*p = Position{text: text, fromEnd: text == "end" || text == "now" || strings.HasPrefix(text, "-")}
	if text == "beginning" || text == "end" || text == "now" {
		return nil
	}
	p.offset, err = strconv.ParseInt(text, 10, 64)
	if err == nil {
		return nil
	}
	if ago, err := ParseDuration(text); err == nil {
		p.time = time.Now().Add(-ago.Abs())
		return nil
	}
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly} {
		p.time, err = time.ParseInLocation(layout, strings.Replace(text, " ", "T", 1), time.Local)
		if err == nil {
			return nil
		}
	}
	return errors.New("expected beginning, end, an offset, a duration such as 15m or a time such as 2026-01-31T08:00")
}

// IsAfter reports whether both positions are times, and p is the later time.
func (p *Position) IsAfter(other Position) bool {
	return !other.time.IsZero() && p.time.After(other.time)
}

// ParseTime sets millis to the Unix time of a Position that is an age or a time, unless text is
// empty.
func ParseTime(text string, millis *int64) error {
	var p Position
	if p.Set(text) == nil && !p.time.IsZero() {
		*millis = p.time.UnixMilli()
	} else if text != "" {
		return Usagef("invalid time %.40q: expected a duration such as 15m or a time such as 2026-01-31T08:00", text)
	}
	return nil
}

// Resolve returns the offset of p, within the range of q.
func (c *Client) Resolve(ctx context.Context, p Position, q Queue) (offset int64, err error) {
	switch offset = p.offset; {
	case !p.time.IsZero():
		offset, err = c.getOffset(ctx, q.Broker, wire.RequestSearchOffsetByTimestamp,
			wire.SearchOffsetRequestHeader{Topic: q.Topic, QueueID: q.ID, Timestamp: max(p.time.UnixMilli(), 0)})
	case p.fromEnd:
		offset += q.MaxOffset
	}
	return min(max(offset, q.MinOffset), q.MaxOffset), err
}
