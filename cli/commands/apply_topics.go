package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/admin"
	"peregrine/broker/tables/attribute"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

type topicDefinition struct {
	Type       string            `yaml:"type,omitempty"`
	Order      bool              `yaml:"order,omitempty"`
	Everywhere topicQueues       `yaml:",inline"`
	Attributes map[string]string `yaml:"attributes,omitempty"`
	// Brokers, if it is set, replaces Everywhere.
	Brokers map[string]topicQueues `yaml:"brokers,omitempty"`
}

// topicQueues is the part of a topic that may differ between brokers.
type topicQueues struct {
	Queues      *int32 `yaml:"queues,omitempty"` // nil keeps what a broker has
	WriteQueues *int32 `yaml:"writeQueues,omitempty"`
	Perm        string `yaml:"perm,omitempty"`
}

func (q topicQueues) check() error {
	for _, n := range []*int32{q.Queues, q.WriteQueues} {
		if n != nil && (*n < 0 || *n > admin.QueuesMax) {
			return fmt.Errorf("a number of queues must be between 0 and %d", admin.QueuesMax)
		}
	}
	if q.Perm != "" && !slices.Contains(admin.PermNames, q.Perm) {
		return fmt.Errorf("invalid perm %q: expected rw, r, w or none", q.Perm)
	}
	return nil
}

func (d *topicDefinition) normalize(name string) error {
	_, hasType := d.Attributes[admin.TypeAttribute]
	switch {
	case admin.IsInternalTopic(name) || message.IsLightName(name):
		return errors.New("this is a system topic, which the brokers manage themselves; leave it out of the file")
	case hasType:
		return errors.New(`use the field "type" in place of the attribute ` + admin.TypeAttribute)
	case d.Brokers != nil && len(d.Brokers) == 0:
		return errors.New(`the field "brokers" is empty; name a broker, or leave the field out to put the topic on all brokers`)
	case d.Brokers != nil && d.Everywhere != topicQueues{}:
		return errors.New(`a topic with the field "brokers" needs queues, writeQueues and perm under each broker, ` +
			"and not beside that field")
	}
	d.Type = strings.ToUpper(d.Type)
	if value, ok := d.Attributes[admin.ReserveTimeAttribute]; ok {
		d.Attributes[admin.ReserveTimeAttribute] = admin.ReserveHours(value)
	}
	_, err := attributeChanges(attribute.TopicSet(), false, nil, d.allAttributes())
	for _, q := range d.Brokers {
		err = cmp.Or(err, q.check())
	}
	return cmp.Or(checkDefinedName(name, topics.NameBytesMax), d.Everywhere.check(), err)
}

func checkDefinedName(name string, bytesMax int) error {
	if name == "" || len(name) > bytesMax || !wire.IsLegalName(name) {
		return fmt.Errorf("invalid name: use up to %d letters, digits and _ - %% |", bytesMax)
	}
	return nil
}

// attributeChanges returns the result of admin.AttributeChanges, if a broker will accept it.
func attributeChanges(set attribute.Set, exists bool, from, to map[string]string) (map[string]string, error) {
	for key, value := range to {
		if value == "" {
			return nil, fmt.Errorf("the attribute %s has no value; leave it out", key)
		}
	}
	changes, err := admin.AttributeChanges(admin.AttributeDifference(from, to))
	if err == nil {
		_, err = set.Alter(!exists, from, changes)
	}
	if err != nil {
		return nil, fmt.Errorf("invalid type or attribute: %w", err)
	}
	return changes, nil
}

func (d *topicDefinition) allAttributes() map[string]string {
	all := map[string]string{}
	maps.Copy(all, d.Attributes)
	if d.Type != "" {
		all[admin.TypeAttribute] = d.Type
	}
	return all
}

// defineTopic returns what must be equal on all brokers.
func defineTopic(c wire.TopicConfig) topicDefinition {
	d := topicDefinition{Type: c.Attributes[admin.TypeAttribute], Order: c.Order, Attributes: maps.Clone(c.Attributes)}
	delete(d.Attributes, admin.TypeAttribute)
	return d
}

// defineWholeTopic adds the queues of one broker.
func defineWholeTopic(c wire.TopicConfig) topicDefinition {
	d := defineTopic(c)
	d.Everywhere = topicQueues{Queues: &c.ReadQueueNums, WriteQueues: nilIfDefault(c.WriteQueueNums, c.ReadQueueNums),
		Perm: unlessDefault(admin.PermNames[c.Perm&admin.PermBits>>1], "rw")}
	return d
}

// placedAs returns d with the queues of configs. It names the brokers only if they differ.
func (d topicDefinition) placedAs(configs map[admin.Server]wire.TopicConfig, brokers int) topicDefinition {
	byName := map[string]topicQueues{}
	var last topicQueues
	isUniform := len(configs) == brokers
	for b, config := range configs {
		queues := defineWholeTopic(config).Everywhere
		if len(byName) > 0 && difference(last, queues) != nil {
			isUniform = false
		}
		byName[b.Name] = queues
		last = queues
	}
	if isUniform {
		d.Everywhere = last
	} else {
		d.Brokers = byName
	}
	return d
}

// appliedTo returns a broker's settings with those of d and q.
func (d *topicDefinition) appliedTo(c wire.TopicConfig, q topicQueues) wire.TopicConfig {
	c.ReadQueueNums = *cmp.Or(q.Queues, &c.ReadQueueNums)
	c.WriteQueueNums = *cmp.Or(q.WriteQueues, &c.ReadQueueNums)
	c.Perm = c.Perm&^admin.PermBits | int32(slices.Index(admin.PermNames, cmp.Or(q.Perm, "rw")))<<1
	c.Order = d.Order
	// The broker notes by itself which namespace uses the topic, so a file need not name it.
	namespace := cmp.Or(d.Attributes[attribute.Namespace], c.Attributes[attribute.Namespace])
	c.Attributes = d.allAttributes()
	if namespace != "" {
		c.Attributes[attribute.Namespace] = namespace
	}
	return c
}

func (a *app) readTopics(ctx context.Context, brokers []admin.Server) (admin.Inventory[wire.TopicConfig], error) {
	return admin.ReadInventory(brokers, func(b admin.Server) (map[string]wire.TopicConfig, error) { return a.TopicsOn(ctx, b, false) })
}

func (p *apply) planTopics(ctx context.Context, brokers []admin.Server, wanted map[string]topicDefinition) error {
	present, err := p.readTopics(ctx, brokers)
	if err != nil {
		return err
	}
	lists, err := admin.Each(brokers, func(b admin.Server) ([]string, error) { return p.SystemTopics(ctx, b) })
	if err != nil {
		return err
	}
	system := slices.Concat(lists...)
	for _, name := range slices.Sorted(maps.Keys(wanted)) {
		if slices.Contains(system, name) {
			return fmt.Errorf("the brokers manage topic %s themselves; leave it out of the file", name)
		}
		if err := p.planTopic(ctx, brokers, name, wanted[name], present[name]); err != nil {
			return fmt.Errorf("topic %s: %w", name, err)
		}
	}
	for _, name := range pruned(p, present, wanted) {
		holders := present.Holders(name)
		contents, err := p.DescribeContents(ctx, holders, name)
		if err != nil {
			return err
		}
		p.delete("topic", name, holders, func() error { return p.RemoveTopic(ctx, holders, name) }, "with "+contents)
	}
	return nil
}

func (p *apply) planTopic(
	ctx context.Context, brokers []admin.Server, name string, d topicDefinition, present map[admin.Server]wire.TopicConfig,
) error {
	for listed := range d.Brokers {
		if p.onlyBroker == "" && !slices.Contains(admin.BrokerNamesOf(brokers), listed) {
			return fmt.Errorf("broker %s is not registered; start it, or correct the file", listed)
		}
	}
	var holders, added []admin.Server
	for _, b := range brokers {
		_, exists := present[b]
		_, isListed := d.Brokers[b.Name]
		switch isWanted := isListed || d.Brokers == nil; {
		case exists && !isWanted:
			return fmt.Errorf("the topic has queues on %s too, which the file does not list; "+
				"list that broker, with perm r if it is to take no more messages", b.Name)
		case exists:
			holders = append(holders, b)
		case isWanted:
			added = append(added, b)
		}
	}
	fresh := wire.TopicConfig{TopicName: name, ReadQueueNums: admin.DefaultQueues}
	spreads := false
	if mayExist := holders != nil || p.onlyBroker != ""; added != nil && mayExist {
		existing, err := p.CheckSpreading(ctx, brokers[0].Cluster, name)
		if err != nil {
			return fmt.Errorf(`%w; or leave the topic on its present brokers, by listing them under "brokers:" in its definition`, err)
		}
		fresh.ReadQueueNums = cmp.Or(existing, &fresh).ReadQueueNums
		spreads = existing != nil
	}

	// Create the topic on the new brokers before updating the brokers that already have it. If the
	// topic was drained, producers must not be able to write to it again until it has all its
	// queues.
	for _, b := range slices.Concat(added, holders) {
		old, exists := present[b]
		if !exists {
			old = fresh
		}
		if err := p.putTopic(ctx, b, exists, old, d.appliedTo(old, cmp.Or(d.Brokers[b.Name], d.Everywhere))); err != nil {
			return err
		}
		if spreads && !exists {
			p.extendLastStep(func() error { return p.BringGroups(ctx, b, name) })
		}
	}
	return nil
}

func (p *apply) putTopic(ctx context.Context, b admin.Server, exists bool, old, next wire.TopicConfig) error {
	var before topicDefinition
	if exists {
		before = defineWholeTopic(old)
	}
	changes := difference(before, defineWholeTopic(next))
	switch {
	case changes == nil:
		return nil
	case exists && next.ReadQueueNums < old.ReadQueueNums:
		return fmt.Errorf("the topic has %d queues on %s, and fewer would hide messages from consumers; "+
			`to reduce them anyway, use "peregrine topic update"`,
			old.ReadQueueNums, b.Name)
	case next.WriteQueueNums > next.ReadQueueNums:
		return errors.New("writeQueues exceeds queues, so no consumer would get some of the topic's messages")
	}
	if _, err := attributeChanges(attribute.TopicSet(), exists, old.Attributes, next.Attributes); err != nil {
		return err
	}
	if err := p.CheckResizing(ctx, b, old, next.WriteQueueNums); err != nil {
		return err
	}
	options := admin.TopicOptions{Attributes: admin.AttributeDifference(old.Attributes, next.Attributes)}
	if _, err := p.CheckReserveTime(ctx, b, old.Attributes[admin.ReserveTimeAttribute], options.Attributes); err != nil {
		return err
	}
	h, err := options.Request(next)
	p.put("topic", next.TopicName, b, exists, changes, func() error {
		_, err := p.Call(ctx, b, wire.RequestUpdateAndCreateTopic, h, nil)
		return err
	})
	return err
}
