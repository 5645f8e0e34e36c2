// Package filter matches messages against a subscription in two steps: by tags code, then by
// properties (ExpressionMessageFilter in Apache RocketMQ 5.5.0). A pull by tag takes only the first
// and lets hash collisions pass, because the client compares the tag strings afterwards.
//
// Codes are computed from the subscription's tagsSet if it has one, and its codeSet is ignored: the
// Go client sends that as strings, and a wrong code would silently lose messages.
package filter

import (
	"slices"
	"strings"

	"peregrine/internal/message"
	"peregrine/wire"
)

// ExpressionTag is the type of tag expressions; an absent type means the same.
const ExpressionTag = "TAG"

// IsTag reports whether expressionType denotes a tag expression.
func IsTag(expressionType string) bool {
	return expressionType == "" || expressionType == ExpressionTag
}

// scanMax is the largest number of codes that is searched linearly.
const scanMax = 12

// Matcher is an immutable tag or SQL92 expression. The zero value matches nothing.
type Matcher struct {
	all   bool // every tags code passes
	sql   *sqlFilter
	codes []int32  // sorted, without duplicates
	tags  []string // sorted; nil if the subscription has only codes
	bytes int
}

// everything is the shared matcher for "*".
var everything = Matcher{all: true}

// Match reports whether a message with this tags code may match the subscription.
//
// hot: 0 allocs.
func (m *Matcher) Match(code message.TagsCode) bool {
	if m.all || code.IsExtAddress() || code == message.TagsCodeAny {
		return true // the tag is unknown: the ext unit is unreadable, or the record is a batch
	}
	hash := int32(code) // Apache also compares only the low 32 bits
	if len(m.codes) > scanMax {
		_, found := slices.BinarySearch(m.codes, hash)
		return found
	}
	return slices.Contains(m.codes, hash)
}

// MatchProperties reports whether a message that passed Match belongs to the subscription. text is
// its encoded properties. Unlike Match, it rejects hash collisions. An invalid SQL92 expression
// matches nothing; see Parse.
func (m *Matcher) MatchProperties(text []byte) bool {
	if m.sql != nil {
		return m.sql.parse() == nil && m.sql.expression.Match(text)
	}
	if m.tags == nil {
		return true
	}
	tag, _ := message.GetProperty(text, message.PropertyTags)
	_, found := slices.BinarySearch(m.tags, string(tag))
	return found
}

// All reports whether the matcher accepts every message.
func (m *Matcher) All() bool { return m.all && m.sql == nil }

// Covers reports whether m is known to select every message that other selects. Of two SQL92
// expressions, that is known only if they have the same text.
//
// hot: 0 allocs.
func (m *Matcher) Covers(other *Matcher) bool {
	switch {
	case m == other || m.All():
		return true
	case m.all || other.all:
		return m.sql != nil && other.sql != nil && m.sql.text == other.sql.text
	}
	return !slices.ContainsFunc(other.codes, func(code int32) bool { return !m.Match(message.TagsCode(code)) })
}

// Equal reports whether two matchers are known to select the same messages.
func (m *Matcher) Equal(other *Matcher) bool {
	return m.Covers(other) && other.Covers(m) && slices.Equal(m.tags, other.tags)
}

// Selects is the exact test of one message. An invalid SQL92 expression selects nothing.
func (m *Matcher) Selects(v *message.View) bool {
	return m.Parse() == nil && m.Match(v.TagsCode()) && m.MatchProperties(v.Properties)
}

// Expression returns the type and the text from which Cache.Lookup makes an equal matcher. The text
// is empty for a subscription that has only hash codes.
func (m *Matcher) Expression() (expressionType, expression string) {
	if m.sql != nil {
		return wire.ExpressionSQL92, m.sql.text
	}
	return ExpressionTag, strings.Join(m.tags, "||")
}

// Bytes estimates the memory that the matcher retains.
func (m *Matcher) Bytes() int { return m.bytes }

// Compile returns the matcher for a subscription. It does not parse an SQL92 expression yet. An
// unknown expression type matches everything; see CheckType.
func Compile(s *wire.SubscriptionData) Matcher {
	if s.ExpressionType == wire.ExpressionSQL92 && !s.ClassFilterMode {
		return sqlMatcher(s.SubString)
	}
	if !IsTag(s.ExpressionType) || s.ClassFilterMode || s.SubString == "*" {
		return everything
	}
	var codes []int32
	for _, tag := range s.TagsSet {
		codes = append(codes, message.JavaHash([]byte(tag)))
	}
	if len(s.TagsSet) == 0 {
		codes = append(codes, s.CodeSet...)
	}
	slices.Sort(codes)
	return Matcher{codes: slices.Compact(codes), tags: slices.Sorted(slices.Values(s.TagsSet)),
		bytes: 4*cap(codes) + 16*len(s.TagsSet) + len(s.SubString)}
}

// Subscription is a group's immutable subscription to one topic, with its matcher.
type Subscription struct {
	wire.SubscriptionData
	Matcher
}

// NewSubscription compiles data.
func NewSubscription(data wire.SubscriptionData) *Subscription {
	return &Subscription{SubscriptionData: data, Matcher: Compile(&data)}
}
