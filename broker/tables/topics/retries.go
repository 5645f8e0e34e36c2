package topics

import (
	"bytes"
	"slices"
	"strings"

	"peregrine/internal/message"
	"peregrine/wire"
)

// POP keeps the retries of group a on topic b in %RETRY%a+b or, by the older rule, in %RETRY%a_b
// (KeyBuilder). The latter is also the retry topic of a group a_b, which may be another tenant's.
// So only a record can say whose it is.

// MayBeShared reports whether a topic can hold the retries of several groups.
//
// hot: 0 allocs.
func MayBeShared(name []byte) bool {
	return bytes.HasPrefix(name, []byte(wire.RetryPrefix)) && bytes.ContainsRune(name, '_') && !bytes.ContainsRune(name, '+')
}

// PopRetryOf returns the group and the topic for which POP has written a retry. ok is false for any
// other record. The results alias v.
//
// hot: 0 allocs.
func PopRetryOf(v *message.View) (group, topic []byte, ok bool) {
	name, isRetry := bytes.CutPrefix(v.Topic, []byte(wire.RetryPrefix))
	if !isRetry {
		return nil, nil, false
	}
	if group, topic, ok = bytes.Cut(name, []byte("+")); ok {
		return group, topic, true
	}
	// The name %RETRY%a_b is ambiguous, so take the group from ORIGIN_GROUP. That can be trusted,
	// because no client can set this property in a retry topic.
	group, _ = message.GetProperty(v.Properties, message.PropertyOriginGroup)
	rest, hasGroup := bytes.CutPrefix(name, group)
	topic, hasSeparator := bytes.CutPrefix(rest, []byte("_"))
	return group, topic, len(group) > 0 && hasGroup && hasSeparator
}

// IsForeignRetry reports whether v is a POP retry of another group than the one that its topic is
// named after, and so is not covered by a permission for that topic.
//
// hot: 0 allocs.
func IsForeignRetry(v *message.View) bool {
	_, _, isPopped := PopRetryOf(v)
	return (isPopped && MayBeShared(v.Topic)) || IsUnnamedPopRetry(v)
}

// IsUnnamedPopRetry reports whether v is a POP retry in a shared topic that does not name its
// group, as Apache RocketMQ wrote them before 5.5.
//
// hot: 0 allocs.
func IsUnnamedPopRetry(v *message.View) bool {
	if !MayBeShared(v.Topic) {
		return false
	}
	// The time of the first pop marks a POP retry. A tenant cannot forge the mark, because the
	// broker removes this property from whatever a tenant sends to a retry topic or sends back.
	_, isPopped := message.GetProperty(v.Properties, message.PropertyFirstPopTime)
	_, isNamed := message.GetProperty(v.Properties, message.PropertyOriginGroup)
	// Apache RocketMQ does keep that property in a message that a consumer sends back. But a
	// send-back goes through a delay, so its REAL_TOPIC names this retry topic, and that of a POP
	// retry does not.
	delayedFor, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
	return isPopped && !isNamed && !bytes.Equal(delayedFor, v.Topic)
}

// HoldsCopies reports whether a topic is a retry or a dead letter topic.
//
// hot: 0 allocs.
func HoldsCopies(name []byte) bool {
	return bytes.HasPrefix(name, []byte(wire.RetryPrefix)) || bytes.HasPrefix(name, []byte(wire.DLQPrefix))
}

// SourceOf returns the topic that a retry or a dead letter of v must name as RETRY_TOPIC. Any
// producer can set that property, so it counts only where the broker has set or checked it. The
// result aliases v.
func SourceOf(v *message.View) []byte {
	topic := v.Topic
	if _, popped, ok := PopRetryOf(v); ok {
		topic = popped
	}
	isCopy := HoldsCopies(topic) || string(topic) == message.LiteRedeliveryTopic
	if named, ok := message.GetProperty(v.Properties, message.PropertyRetryTopic); ok && isCopy {
		return named
	}
	return topic
}

// PopRetryCandidates returns the retry topics in the table whose names end like those of the POP
// retry topics of a topic. Names of groups and topics may contain the separator, so the caller must
// find out which of the candidates belong to the topic.
func (t *Table) PopRetryCandidates(topic string) []string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Clone(t.retries[lastWord(topic)])
}

// lastWord returns what follows the last separator of wire.PopRetryTopic in a name, or the whole
// name. A topic and its POP retry topics have the same last word.
func lastWord(name string) string { return name[strings.LastIndexAny(name, "_+")+1:] }

// listRetryTopic adds a new topic to t.retries if it may be a POP retry topic. The caller holds mu.
func (t *Table) listRetryTopic(name string) {
	if word := lastWord(name); word != name && strings.HasPrefix(name, wire.RetryPrefix) {
		t.retries[word] = append(t.retries[word], name)
	}
}

// unlistRetryTopic undoes listRetryTopic. The caller holds mu.
func (t *Table) unlistRetryTopic(name string) {
	word := lastWord(name)
	t.retries[word] = slices.DeleteFunc(t.retries[word], func(listed string) bool { return listed == name })
	if len(t.retries[word]) == 0 {
		delete(t.retries, word)
	}
}
