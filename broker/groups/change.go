package groups

import (
	"maps"
	"reflect"
	"strings"

	"peregrine/broker/names"
	"peregrine/wire"
)

// CheckName validates the name of a new group (TopicValidator.validateGroup). The error is
// INVALID_PARAMETER with Apache's remark.
func CheckName(name string) *wire.Error {
	switch {
	case strings.TrimSpace(name) == "":
		return wire.NewError(wire.ResponseInvalidParameter, "The specified group is blank.")
	case !names.Legal(name):
		return wire.NewError(wire.ResponseInvalidParameter,
			"The specified group: "+names.Quote(name)+", contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$")
	case len(name) > NameBytesMax:
		return wire.NewError(wire.ResponseInvalidParameter,
			"The specified group: "+names.Quote(name)+", is longer than group max length: 120")
	}
	return nil
}

// Update creates or updates a group. config.Attributes holds signed changes, not values.
func (t *Table) Update(config wire.SubscriptionGroupConfig) *wire.Error {
	return t.UpdateAll([]wire.SubscriptionGroupConfig{config})
}

// UpdateAll updates all the groups or none. Apache RocketMQ keeps those before the first invalid
// one.
func (t *Table) UpdateAll(configs []wire.SubscriptionGroupConfig) *wire.Error {
	if len(configs) > listMax {
		return wire.NewError(wire.ResponseInvalidParameter, "too many groups in one request")
	}
	changed, rejection := t.change(configs)
	if changed {
		t.persist()
	}
	return rejection
}

func (t *Table) change(configs []wire.SubscriptionGroupConfig) (changed bool, rejection *wire.Error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var result []wire.SubscriptionGroupConfig
	added := 0
	for _, config := range configs {
		current := t.byName[config.GroupName]
		// An existing group may have a name that is too long for a new one.
		if current == nil {
			added++
			if rejection := CheckName(config.GroupName); rejection != nil {
				return false, rejection
			}
		}
		var attributes map[string]string
		if current != nil {
			attributes = current.Config().Attributes
		}
		var err error
		if config.Attributes, err = t.attributes.Alter(current == nil, attributes, config.Attributes); err != nil {
			return false, wire.NewError(wire.ResponseSystemError, err.Error())
		}
		if current == nil || !reflect.DeepEqual(*current.Config(), config) {
			result = append(result, config)
		}
	}
	if len(t.byName)+added > CountMax {
		return false, wire.NewError(wire.ResponseSystemError, "the table of subscription groups is full")
	}
	for _, config := range result {
		t.insert(config, nil)
	}
	if len(result) == 0 {
		return false, nil
	}
	t.bumpLocked()
	return true, nil
}

// Delete removes a group, if it exists.
func (t *Table) Delete(name string) {
	t.mu.Lock()
	_, there := t.byName[name]
	if there {
		delete(t.byName, name)
		if (*t.forbidden.Load())[name] != nil {
			t.setForbiddenLocked(name, nil)
		}
		t.bumpLocked()
	}
	t.mu.Unlock()
	if there {
		t.logger.Info("subscription group deleted", "group", name)
		t.persist()
	}
}

// SetReadForbidden forbids or allows a group's pulls from a topic.
func (t *Table) SetReadForbidden(group, topic string, forbid bool) *wire.Error {
	t.mu.Lock()
	current := (*t.forbidden.Load())[group]
	bits := current[topic] &^ readForbiddenBit
	if forbid {
		bits |= readForbiddenBit
	}
	if bits == current[topic] {
		t.mu.Unlock()
		return nil
	}
	pairs := 0
	for _, topics := range *t.forbidden.Load() {
		pairs += len(topics)
	}
	if pairs >= forbiddenMax && forbid {
		t.mu.Unlock()
		return wire.NewError(wire.ResponseSystemError, "the forbidden table is full")
	}
	topics := maps.Clone(current)
	if topics == nil {
		topics = make(map[string]int32)
	}
	topics[topic] = bits
	if bits == 0 {
		delete(topics, topic)
	}
	t.setForbiddenLocked(group, topics)
	t.bumpLocked()
	t.mu.Unlock()
	t.persist()
	return nil
}

func (t *Table) setForbiddenLocked(group string, topics map[string]int32) {
	all := maps.Clone(*t.forbidden.Load())
	all[group] = topics
	if len(topics) == 0 {
		delete(all, group)
	}
	t.forbidden.Store(&all)
}
