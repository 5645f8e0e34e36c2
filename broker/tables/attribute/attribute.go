// Package attribute defines and validates the attributes of topics and subscription groups. In a
// list of changes, "+key=value" sets an attribute and "-key" removes it; stored keys have no sign.
//
// It follows AttributeParser, AttributeUtil, TopicAttributes and SubscriptionGroupAttributes of
// Apache RocketMQ 5.5.0, including the error texts, which mqadmin prints. All functions are pure.
package attribute

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
)

// ListBytesMax bounds the text of a list of changes, which arrives in a request header.
const ListBytesMax = 64 << 10

// valueBytesMax bounds a stored value.
const valueBytesMax = 1024

// IdempotenceWindow is the topic attribute with the seconds for which a repeated send is not stored
// again. Apache RocketMQ does not have it.
const IdempotenceWindow = "idempotence.window"

// IdempotenceWindowMax is the shortest reserve.time, so that no original has expired by that.
const IdempotenceWindowMax = 3600

// Namespace is peregrine's attribute for the only namespace whose clients may use a topic.
const Namespace = "namespace"

// Definition is one attribute.
type Definition struct {
	Changeable bool // may be changed after the topic or group was created
	verify     func(value string) error
}

// Set is the attributes of one kind of object by key.
type Set map[string]Definition

// TopicSet returns the attributes of topics.
func TopicSet() Set {
	return Set{
		"queue.type":     {verify: oneOf("SimpleCQ", "BatchCQ")},
		"cleanup.policy": {verify: oneOf("DELETE", "COMPACTION")},
		"message.type": {Changeable: true,
			verify: oneOf("UNSPECIFIED", "MIXED", "TRANSACTION", "PRIORITY", "FIFO", "DELAY", "LITE", "NORMAL")},
		"reserve.time":          {Changeable: true, verify: within(-1, math.MaxInt64)},
		"lite.topic.expiration": {Changeable: true, verify: within(-1, 43200)},
		IdempotenceWindow:       {Changeable: true, verify: within(0, IdempotenceWindowMax)},
		Namespace:               {Changeable: true, verify: anyText},
	}
}

// GroupSet returns the attributes of subscription groups.
func GroupSet() Set {
	return Set{
		"priority.factor":                   {Changeable: true, verify: within(0, 100)},
		"lite.bind.topic":                   {Changeable: true, verify: anyText},
		"lite.sub.model":                    {Changeable: true, verify: oneOf("Shared", "Exclusive")},
		"lite.sub.reset.offset.exclusive":   {Changeable: true, verify: anyText},
		"lite.sub.reset.offset.unsubscribe": {Changeable: true, verify: anyText},
		"lite.sub.client.quota":             {Changeable: true, verify: within(math.MinInt64, math.MaxInt64)},
		"lite.sub.client.max.event.cnt":     {Changeable: true, verify: within(math.MinInt64, math.MaxInt64)},
		"lite.sub.wildcard":                 {Changeable: true, verify: anyText},
	}
}

func anyText(string) error { return nil }

func oneOf(values ...string) func(string) error {
	return func(v string) error {
		if slices.Contains(values, v) {
			return nil
		}
		return fmt.Errorf("value is not in set: [%s]", strings.Join(values, ", "))
	}
}

func within(low, high int64) func(string) error {
	return func(v string) error {
		n, err := strconv.ParseInt(v, 10, 64)
		if err != nil {
			return remark(fmt.Sprintf("For input string: %q", v))
		}
		if n < low || n > high {
			return fmt.Errorf("value is not in range(%d, %d)", low, high)
		}
		return nil
	}
}

// ParseList reads a comma separated list of changes into a map whose keys carry the sign; a removed
// key has an empty value.
func ParseList(text string) (map[string]string, error) {
	if text == "" {
		return nil, nil
	}
	if len(text) > ListBytesMax {
		return nil, fmt.Errorf("the list of attributes has %d bytes, at most %d are allowed", len(text), ListBytesMax)
	}
	changes := make(map[string]string)
	// Drop trailing empty items but keep the others, as Java's String.split does.
	items := strings.Split(text, ",")
	for len(items) > 0 && items[len(items)-1] == "" {
		items = items[:len(items)-1]
	}
	for _, item := range items {
		key, value := item, ""
		if strings.Contains(item, "=") {
			key, value, _ = strings.Cut(item, "=")
			value, _, _ = strings.Cut(value, "=")
			if !strings.Contains(key, "+") {
				return nil, fmt.Errorf("add/alter attribute format is wrong: %s", key)
			}
			if value == "" {
				return nil, fmt.Errorf("add/alter attribute format is wrong: %s", item)
			}
		} else if !strings.Contains(item, "-") {
			return nil, fmt.Errorf("delete attribute format is wrong: %s", item)
		}
		if _, twice := changes[key]; twice {
			return nil, fmt.Errorf("key duplication: %s", key)
		}
		changes[key] = value
	}
	return changes, nil
}

// remark is an error that keeps Apache's capitalization and punctuation.
type remark string

func (r remark) Error() string { return string(r) }

const errKey = remark("kv string format wrong.")

// Alter returns a new, non-nil map with changes (signed keys) applied to current. If create is set,
// only additions are allowed.
func (s Set) Alter(create bool, current, changes map[string]string) (map[string]string, error) {
	result := make(map[string]string, len(current))
	maps.Copy(result, current)
	seen := map[string]bool{} // stays small, since the first unknown key ends the loop
	keys := slices.AppendSeq(make([]string, 0, len(changes)), maps.Keys(changes))
	slices.Sort(keys)
	for _, signed := range keys {
		key := ""
		if signed != "" {
			key = signed[1:]
		}
		if key == "" || strings.ContainsAny(key, "+-") {
			return nil, errKey
		}
		if seen[key] {
			return nil, fmt.Errorf("alter duplication key. key: %s", key)
		}
		seen[key] = true
		definition, known := s[key]
		_, there := current[key]
		adds, deletes := signed[0] == '+', signed[0] == '-'
		switch {
		case create && !adds:
			return nil, fmt.Errorf("only add attribute is supported while creating topic. key: %s", key)
		case !adds && !deletes:
			return nil, fmt.Errorf("wrong format key: %s", key)
		case deletes && !there:
			return nil, fmt.Errorf("attempt to delete a nonexistent key: %s", key)
		case !known:
			return nil, fmt.Errorf("unsupported key: %s", key)
		case !create && !definition.Changeable:
			return nil, fmt.Errorf("attempt to update an unchangeable attribute. key: %s", key)
		case deletes:
			delete(result, key)
		case len(changes[signed]) > valueBytesMax:
			return nil, fmt.Errorf("value is longer than %d bytes. key: %s", valueBytesMax, key)
		default:
			if err := definition.verify(changes[signed]); err != nil {
				return nil, err
			}
			result[key] = changes[signed]
		}
	}
	return result, nil
}

// WithoutRemoved returns a copy of changes that does not remove the attributes that current lacks.
func (s Set) WithoutRemoved(current, changes map[string]string) map[string]string {
	kept := maps.Clone(changes)
	for key := range s {
		if _, there := current[key]; !there {
			delete(kept, "-"+key)
		}
	}
	return kept
}
