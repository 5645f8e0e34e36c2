package commands

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/admin"
	"peregrine/broker/tables/attribute"
	"peregrine/broker/tables/groups"
	"peregrine/wire"
)

type groupDefinition struct {
	Orderly     *bool             `yaml:"orderly,omitempty"`
	Paused      bool              `yaml:"paused,omitempty"`
	Broadcast   *bool             `yaml:"broadcast,omitempty"`
	Retries     *int32            `yaml:"retries,omitempty"`
	RetryQueues *int32            `yaml:"retryQueues,omitempty"`
	RetryPolicy string            `yaml:"retryPolicy,omitempty"` // JSON, as for mqadmin
	Attributes  map[string]string `yaml:"attributes,omitempty"`
}

func (d *groupDefinition) normalize(name string) error {
	if admin.IsSystemGroup(name) {
		return errors.New("this is a system group, which the brokers manage themselves; leave it out of the file")
	}
	config, err := d.appliedTo(wire.NewSubscriptionGroupConfig(name))
	if err != nil {
		return err
	}
	if config.RetryMaxTimes < 0 || config.RetryQueueNums < 0 {
		return errors.New("retries and retryQueues must not be negative")
	}
	chosenOrder := d.Orderly
	*d = defineGroup(config)
	d.Orderly = chosenOrder
	_, err = attributeChanges(attribute.GroupSet(), false, nil, d.Attributes)
	return cmp.Or(checkDefinedName(name, groups.NameBytesMax), err)
}

func defineGroup(c wire.SubscriptionGroupConfig) groupDefinition {
	standard := wire.NewSubscriptionGroupConfig("")
	return groupDefinition{
		Orderly:     nilIfDefault(c.ConsumeMessageOrderly && !c.OrderByTopic, false),
		Paused:      !c.ConsumeEnable,
		Broadcast:   nilIfDefault(c.ConsumeBroadcastEnable, standard.ConsumeBroadcastEnable),
		Retries:     nilIfDefault(c.RetryMaxTimes, standard.RetryMaxTimes),
		RetryQueues: nilIfDefault(c.RetryQueueNums, standard.RetryQueueNums),
		RetryPolicy: unlessDefault(policyText(c.GroupRetryPolicy), policyText(standard.GroupRetryPolicy)),
		Attributes:  c.Attributes,
	}
}

// policyText sorts the keys, which Apache RocketMQ does not keep in their order.
func policyText(policy wire.GroupRetryPolicy) string {
	var tree any
	text, _ := json.Marshal(policy)
	_ = json.Unmarshal(text, &tree)
	text, _ = json.Marshal(tree)
	return string(text)
}

// appliedTo returns a broker's settings with those of d.
func (d *groupDefinition) appliedTo(c wire.SubscriptionGroupConfig) (wire.SubscriptionGroupConfig, error) {
	standard := wire.NewSubscriptionGroupConfig("")
	if d.Orderly != nil || !c.OrderByTopic {
		c.SetOrderly(*cmp.Or(d.Orderly, new(false)))
	}
	c.ConsumeEnable = !d.Paused
	c.ConsumeBroadcastEnable = *cmp.Or(d.Broadcast, &standard.ConsumeBroadcastEnable)
	c.RetryMaxTimes = *cmp.Or(d.Retries, &standard.RetryMaxTimes)
	c.RetryQueueNums = *cmp.Or(d.RetryQueues, &standard.RetryQueueNums)
	c.Attributes = d.Attributes
	c.GroupRetryPolicy = standard.GroupRetryPolicy
	decoder := json.NewDecoder(strings.NewReader(cmp.Or(d.RetryPolicy, "{}")))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(&c.GroupRetryPolicy)
	if err == nil {
		c.GroupRetryPolicy.Type, err = oneOf("type", c.GroupRetryPolicy.Type, "CUSTOMIZED", "EXPONENTIAL")
	}
	if err != nil {
		return c, fmt.Errorf("retryPolicy: %w", err)
	}
	return c, nil
}

func (a *app) readGroups(ctx context.Context, brokers []admin.Server) (admin.Inventory[wire.SubscriptionGroupConfig], error) {
	table, err := a.Groups(ctx, brokers)
	maps.DeleteFunc(table, func(name string, _ map[admin.Server]wire.SubscriptionGroupConfig) bool {
		return admin.IsSystemGroup(name)
	})
	return table, err
}

func (p *apply) planGroups(ctx context.Context, brokers []admin.Server, wanted map[string]groupDefinition) error {
	present, err := p.readGroups(ctx, brokers)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(wanted)) {
		d := wanted[name]
		for _, b := range brokers {
			old, exists := present[name][b]
			if !exists {
				old = wire.NewSubscriptionGroupConfig(name)
				old.OrderByTopic = true
			}
			next, _ := d.appliedTo(old) // normalize has checked it
			next.Attributes, err = attributeChanges(attribute.GroupSet(), exists, old.Attributes, d.Attributes)
			if err != nil {
				return fmt.Errorf("group %s: %w", name, err)
			}
			was := defineGroup(old)
			if d.Orderly != nil && !old.OrderByTopic {
				was.Orderly = &old.ConsumeMessageOrderly // an explicit false is no change
			}
			p.put("group", name, b, exists, difference(was, d), func() error { return p.PutGroup(ctx, b, next) })
		}
	}
	readTopics := p.allTopicsOnce(ctx, brokers)
	for _, name := range pruned(p, present, wanted) {
		holders := present.Holders(name)
		contents, remove, err := p.prepareGroupDeletion(ctx, holders, admin.GroupTable(present), readTopics, name)
		if err != nil {
			return err
		}
		p.delete("group", name, holders, remove, "with "+contents)
	}
	return nil
}
