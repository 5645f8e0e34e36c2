package groups

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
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
	t.admin.Lock()
	defer t.admin.Unlock()
	var result []wire.SubscriptionGroupConfig
	var added int64
	for _, config := range names.LastOfEach(configs, func(c wire.SubscriptionGroupConfig) string { return c.GroupName }) {
		current := t.Find(config.GroupName)
		if current != nil && current.light {
			return false, wire.NewError(wire.ResponseInvalidParameter, current.name+" is a light group, which has no settings")
		}
		// An existing group may have a name that is too long for a new one.
		if current == nil {
			if rejection := CheckName(config.GroupName); rejection != nil {
				return false, rejection
			}
		}
		var attributes map[string]string
		if current != nil {
			attributes = current.Config().Attributes
			added -= sizeOf(current.Config())
		}
		var err error
		config.Attributes, err = t.attributes.Alter(current == nil, attributes, config.Attributes)
		if err != nil {
			return false, wire.NewError(wire.ResponseSystemError, names.Quote(err.Error()))
		}
		if err := checkStorable(&config); err != nil {
			return false, wire.NewError(wire.ResponseInvalidParameter, "group "+config.GroupName+": "+err.Error())
		}
		added += sizeOf(&config)
		if current == nil || !reflect.DeepEqual(*current.Config(), config) {
			result = append(result, config)
		}
		if !t.fits(added) {
			return false, wire.NewError(wire.ResponseSystemError, "the table of subscription groups is full; delete unused groups")
		}
	}
	for _, config := range result {
		t.mu.Lock()
		t.insert(config, nil)
		t.mu.Unlock()
	}
	if len(result) == 0 {
		return false, nil
	}
	t.bump()
	return true, nil
}

func (t *Table) bump() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.bumpLocked()
}

// checkStorable rejects settings that this broker or Apache RocketMQ might not load again.
func checkStorable(config *wire.SubscriptionGroupConfig) error {
	if n := len(config.SubscriptionDataSet); n > configBytesMax/8 { // not worth encoding
		return fmt.Errorf("%d subscriptions exceed the %d bytes allowed for the settings", n, configBytesMax)
	}
	policy := &config.GroupRetryPolicy
	switch text := wire.EncodeBody(config); {
	case len(text) > configBytesMax:
		return fmt.Errorf("the settings have %d bytes, at most %d are allowed", len(text), configBytesMax)
	case bytes.Contains(text, []byte(`"$ref"`)):
		return errors.New("the text $ref is reserved")
	case policy.Type != "" && policy.Type != "CUSTOMIZED" && policy.Type != "EXPONENTIAL":
		return errors.New("the type of groupRetryPolicy must be CUSTOMIZED or EXPONENTIAL")
	case !isObjectOf[[]int64](policy.CustomizedRetryPolicy) || !isObjectOf[int64](policy.ExponentialRetryPolicy):
		return errors.New("the parameters of groupRetryPolicy must be integers")
	}
	return nil
}

// isObjectOf reports whether text is absent, or an object with plain keys and values of type T.
func isObjectOf[T any](text json.RawMessage) bool {
	var object map[string]T
	if len(text) > 0 && json.Unmarshal(text, &object) != nil {
		return false
	}
	for key := range object {
		if !names.Legal(key) {
			return false
		}
	}
	return true
}

// Delete removes a group, if it exists.
func (t *Table) Delete(name string) {
	t.admin.Lock()
	g := t.Find(name)
	if g != nil && g.light {
		t.light.Delete(name) // a new Group tells its users of the deletion
	} else if g != nil {
		t.mu.Lock()
		delete(t.byName, name)
		t.mu.Unlock()
		t.bytes.Add(-sizeOf(g.Config()))
		if (*t.forbidden.Load())[name] != nil {
			t.setForbidden(name, nil)
		}
		t.bump()
	}
	t.admin.Unlock()
	if g != nil {
		t.logger.Info("subscription group deleted", "group", name)
		t.persist()
	}
}

// CheckReference validates a group name that is about to be stored. The group need not exist, but
// one that does may have any name.
func (t *Table) CheckReference(name string) *wire.Error {
	if t.Find(name) != nil {
		return nil
	}
	return CheckName(name)
}

// SetReadForbidden forbids or allows a group's pulls from a topic. The caller validates the names.
func (t *Table) SetReadForbidden(group, topic string, forbid bool) *wire.Error {
	t.admin.Lock()
	current := (*t.forbidden.Load())[group]
	bits := current[topic] &^ readForbiddenBit
	if forbid {
		bits |= readForbiddenBit
	}
	if bits == current[topic] {
		t.admin.Unlock()
		return nil
	}
	pairs := 0
	for _, topics := range *t.forbidden.Load() {
		pairs += len(topics)
	}
	if forbid && (pairs >= forbiddenMax || !t.fits(forbiddenSize(group, map[string]int32{topic: bits}))) {
		t.admin.Unlock()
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
	t.setForbidden(group, topics)
	t.bump()
	t.admin.Unlock()
	t.persist()
	return nil
}

// setForbidden replaces the entries of a group. The caller holds admin.
func (t *Table) setForbidden(group string, topics map[string]int32) {
	all := maps.Clone(*t.forbidden.Load())
	t.bytes.Add(forbiddenSize(group, topics) - forbiddenSize(group, all[group]))
	all[group] = topics
	if len(topics) == 0 {
		delete(all, group)
	}
	t.forbidden.Store(&all)
}
