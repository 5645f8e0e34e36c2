package wire

import (
	"errors"
	"slices"
	"strings"

	"peregrine/internal/message"
)

// Errors of BuildSubscription; the first has RocketMQ's text.
var (
	ErrSubscriptionSplit = errors.New("subString split error")
	ErrSubscriptionEmpty = errors.New("expression can't be null")
)

// BuildSubscription parses a filter expression (FilterAPI.build of 5.x). For ExpressionTag, the
// default type, it is a list of tags separated by `||`, and empty means SubscribeAll. Expressions
// of other types are kept as is and must not be empty. SubVersion is left 0.
func BuildSubscription(topic, expression, expressionType string) (SubscriptionData, error) {
	s := SubscriptionData{Topic: topic, SubString: expression, ExpressionType: expressionType, CodeSet: []int32{}, TagsSet: []string{}}
	if expressionType != "" && expressionType != ExpressionTag {
		if expression == "" {
			return SubscriptionData{}, ErrSubscriptionEmpty
		}
		return s, nil
	}
	s.ExpressionType = ExpressionTag
	if expression == "" || expression == SubscribeAll {
		s.SubString = SubscribeAll
		return s, nil
	}
	onlySeparators := true
	for tag := range strings.SplitSeq(expression, "||") {
		onlySeparators = onlySeparators && tag == ""
		// Java's String.trim removes all characters up to U+0020.
		tag = strings.TrimFunc(tag, func(r rune) bool { return r <= ' ' })
		if tag == "" {
			continue
		}
		code := message.JavaHash([]byte(tag))
		if !slices.Contains(s.CodeSet, code) {
			s.CodeSet = append(s.CodeSet, code)
		} else if slices.Contains(s.TagsSet, tag) {
			continue
		}
		s.TagsSet = append(s.TagsSet, tag)
	}
	if onlySeparators {
		return SubscriptionData{}, ErrSubscriptionSplit
	}
	return s, nil
}
