package groups

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/wire"
)

// CheckName validates the name of a new group (TopicValidator.validateGroup). The error is
// INVALID_PARAMETER with Apache's remark.
func CheckName(name string) *wire.Error {
	switch {
	case strings.TrimSpace(name) == "":
		return wire.NewError(wire.ResponseInvalidParameter, "The specified group is blank.")
	case !wire.IsLegalName(name):
		return wire.NewError(wire.ResponseInvalidParameter,
			"The specified group: "+names.Quote(name)+", contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$")
	case len(name) > NameBytesMax:
		return wire.NewError(wire.ResponseInvalidParameter,
			"The specified group: "+names.Quote(name)+", is longer than group max length: 120")
	}
	return nil
}

// Update creates or updates a group. config.Attributes holds signed changes, not values.
func (t *Table) Update(by account.ID, config wire.SubscriptionGroupConfig) *wire.Error {
	return t.UpdateAll(by, []wire.SubscriptionGroupConfig{config})
}

// UpdateAll updates all the groups or none. Apache RocketMQ keeps those before the first invalid
// one.
func (t *Table) UpdateAll(by account.ID, configs []wire.SubscriptionGroupConfig) *wire.Error {
	if len(configs) > listMax {
		return wire.NewError(wire.ResponseInvalidParameter, "too many groups in one request")
	}
	var list []string
	for i := range configs {
		list = append(list, configs[i].GroupName)
	}
	return t.log.ChangeShared(by, statelog.Groups, list, func() ([]statelog.Entry, *wire.Error) { return t.plan(by, configs) })
}

// plan returns the entries for the configurations that change something.
func (t *Table) plan(by account.ID, configs []wire.SubscriptionGroupConfig) (entries []statelog.Entry, _ *wire.Error) {
	var added int64
	for _, config := range names.LastOfEach(configs, func(c wire.SubscriptionGroupConfig) string { return c.GroupName }) {
		current := t.Find(config.GroupName)
		if current != nil && current.light {
			continue // it exists without being created, and has no settings
		}
		// An existing group may have a name that is too long for a new one.
		if current == nil {
			if rejection := CheckName(config.GroupName); rejection != nil {
				return nil, rejection
			}
		}
		var attributes map[string]string
		var before int64
		if current != nil {
			attributes = current.Config().Attributes
			before = sizeOf(current.Config())
		}
		config.Attributes = t.attributes.WithoutRemoved(attributes, config.Attributes)
		var err error
		config.Attributes, err = t.attributes.Alter(current == nil, attributes, config.Attributes)
		if err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, names.Quote(err.Error()))
		}
		t.keepOrder(&config)
		if err := checkStorable(&config); err != nil {
			return nil, wire.NewError(wire.ResponseInvalidParameter, "group "+config.GroupName+": "+err.Error())
		}
		owner, growth := owners.Resize(by, current.Owner(), before, sizeOf(&config))
		added += growth

		// Write an entry even for unchanged settings while automatically created groups are
		// unlogged. This group may be among them, and a successful update must mean that it is in
		// the log.
		if current == nil || current.Origin().Automatic || !reflect.DeepEqual(*current.Config(), config) || t.hasUnlogged() {
			entries = append(entries, entryOf(&config, owner, t.originAfterUpdate(config.GroupName)))
		}
		if !t.fits(by, added) {
			full := wire.NewError(wire.ResponseSystemError, "the table of subscription groups is full; delete unused groups")
			return nil, owners.Rejection(by, budget.Groups, full)
		}
	}
	return entries, nil
}

func (t *Table) bump() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.bumpLocked()
}

// checkStorable rejects settings that this broker or Apache RocketMQ might not load again.
func checkStorable(config *wire.SubscriptionGroupConfig) error {
	// So many subscriptions cannot fit, so reject them without spending time and memory on
	// encoding.
	if n := len(config.SubscriptionDataSet); n > configBytesMax/8 {
		return fmt.Errorf("%d subscriptions exceed the %d bytes allowed for a group's settings", n, configBytesMax)
	}
	policy := &config.GroupRetryPolicy
	switch text := wire.EncodeBody(config); {
	case len(text) > configBytesMax:
		return fmt.Errorf("the group's settings have %d bytes, at most %d are allowed", len(text), configBytesMax)
	case bytes.Contains(text, []byte(`"$ref"`)):
		return errors.New("the text $ref is reserved, because Java clients would read it as a JSON reference")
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
		if !wire.IsLegalName(key) {
			return false
		}
	}
	return true
}

// Delete removes a group, if it exists. The entries of with are part of the same change.
func (t *Table) Delete(name string, with ...statelog.Entry) *wire.Error {
	return t.log.Change(func() ([]statelog.Entry, *wire.Error) { return append(t.Removal(name), with...), nil })
}

// AwaitDelete returns once no Delete is in the middle of its entries. A consumer can create a group
// again as soon as the first entry has removed it, while the old group's offsets are still there.
func (t *Table) AwaitDelete() {
	// This appends nothing. If the log rejects it, the log takes no deletion either.
	_ = t.log.Append(func() ([]statelog.Entry, *wire.Error) { return nil, nil })
}

// Removal is a part of a statelog.Plan. It returns the entry that removes a group, if that exists.
func (t *Table) Removal(name string) []statelog.Entry {
	if t.Find(name) == nil {
		return nil
	}
	return []statelog.Entry{{Table: statelog.Groups, Key: name}}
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
func (t *Table) SetReadForbidden(by account.ID, group, topic string, forbid bool) *wire.Error {
	return t.log.ChangeFor(by, func() ([]statelog.Entry, *wire.Error) {
		t.mu.RLock()
		old, pairs := t.forbidden[group][topic], t.forbiddenPairs
		t.mu.RUnlock()
		bits := old &^ readForbiddenBit
		if forbid {
			bits |= readForbiddenBit
		}
		if bits == old {
			return nil, nil
		}
		size := forbiddenSize(group, map[string]int32{topic: bits})
		if by.IsTenant() {
			// A forbidden entry does not record who made it, so it cannot be charged to one tenant.
			// Treat all existing entries as this tenant's, and allow tenants only half of the
			// table.
			size += int64(pairs) * (forbiddenBytes + NameBytesMax)
			pairs *= 2
		}
		if forbid && (pairs >= forbiddenMax || !t.fits(by, size)) {
			return nil, owners.Rejection(by, budget.Groups, wire.NewError(wire.ResponseSystemError, "the forbidden table, "+
				"which lists the topics that groups may not read, is full; delete unused groups"))
		}
		value, _ := json.Marshal(forbiddenValue{topic, bits})
		return []statelog.Entry{{Table: statelog.Forbidden, Key: group, Value: value}}, nil
	})
}

// setForbidden replaces the entries of a group. The caller holds admin, unless the table is not
// shared yet.
func (t *Table) setForbidden(group string, topics map[string]int32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.memory.Add(account.None, forbiddenSize(group, topics)-forbiddenSize(group, t.forbidden[group]))
	t.forbiddenPairs += len(topics) - len(t.forbidden[group])
	t.forbidden[group] = topics
	if len(topics) == 0 {
		delete(t.forbidden, group)
	}
}
