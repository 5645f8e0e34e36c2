package topics

import (
	"strings"

	"peregrine/internal/account"
	"peregrine/wire"
)

// In development mode, a topic is created when a client asks for its route. The SDKs and the Go
// client do not start without one, and a Java consumer would ask again only after 30 s. A route
// needs no permission to create a topic, so this is off with access control.

// firstUseQueues is the number of queues that clients ask for when a send creates a topic.
const firstUseQueues = 4

// CreateOnFirstUse creates an ordinary topic without a type, or a dead letter topic, if the
// settings say so. It may block. After a failure the topic is missing, which the caller reports.
func (t *Table) CreateOnFirstUse(name string) {
	if !t.settings.Load().OnFirstUse || t.Find(name) != nil {
		return
	}
	// A test subscribes to the dead letters of its group before the first message fails.
	if group, isDeadLetters := strings.CutPrefix(name, wire.DLQPrefix); isDeadLetters && group != "" {
		_, _ = t.CreateDeadLetterTopic(account.None, group)
	} else if t.isOrdinary(name) {
		_, _ = t.CreateOnSend(SendCreation{Topic: name, DefaultTopic: wire.AutoCreateTopic, QueueNums: firstUseQueues})
	}
}

func (t *Table) isOrdinary(name string) bool {
	return !strings.HasPrefix(name, "%") && !t.IsSystem(name) && !IsUnlisted(name)
}

// NeededType returns the message.type without which a message's lite topic or priority would have
// no effect, or "".
//
// hot: 0 allocs.
func NeededType(hasLiteTopic, hasPriority bool) string {
	switch {
	case hasLiteTopic:
		return "LITE"
	case hasPriority:
		return "PRIORITY"
	}
	return ""
}

// AdoptsType reports whether AdoptType would change topic, which may be nil.
//
// hot: 0 allocs.
func (t *Table) AdoptsType(topic *Topic) bool {
	if !t.settings.Load().OnFirstUse || topic == nil {
		return false
	}
	isUntyped := topic.Config().Attributes["message.type"] == ""
	return isUntyped && t.isOrdinary(topic.Name())
}

// AdoptType gives a topic that has no message.type the one that a client needs: LITE or PRIORITY.
// The other types do not change how a topic is stored or read. It may block.
func (t *Table) AdoptType(name, kind string) *wire.Error {
	if !t.AdoptsType(t.Find(name)) {
		return nil
	}
	return t.log.Change(t.planned(account.None, func() ([]wire.TopicConfig, *wire.Error) {
		topic := t.Find(name)
		if !t.AdoptsType(topic) {
			return nil, nil
		}
		config := *topic.Config()
		config.Attributes = map[string]string{"+message.type": kind}
		t.logger.Info("setting the type of a topic on first use", "topic", name, "type", kind)
		return t.merged(account.None, []wire.TopicConfig{config})
	}))
}
