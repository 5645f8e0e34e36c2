package groups

import (
	"bytes"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/owners"
	"peregrine/wire"
)

// SharedNames implements statelog.Definitions.
func (t *Table) SharedNames() (list []string) {
	groups, _, _ := t.Snapshot()
	for _, g := range groups {
		list = append(list, g.name)
	}
	return list
}

// Definition implements statelog.Definitions.
func (t *Table) Definition(name string) statelog.Definition {
	g := t.Find(name)
	if g == nil || g.light {
		return statelog.Definition{}
	}
	value := valueOf(*g.Config())
	isDefault := g.Origin().Automatic || bytes.Equal(value, valueOf(wire.NewSubscriptionGroupConfig(name)))
	isAutomatic := t.AutoCreates(name) || wire.IsPredefinedGroup(name) || strings.HasPrefix(name, systemPrefix)
	return statelog.Definition{Value: value, Owner: g.Owner(), Implicit: isDefault && isAutomatic, IsDefaultGroup: isDefault}
}

func valueOf(config wire.SubscriptionGroupConfig) []byte {
	if config.Attributes == nil {
		config.Attributes = map[string]string{}
	}
	if config.OrderByTopic {
		config.ConsumeMessageOrderly = false // each broker decides for itself
	}
	// The parameters of a retry policy are kept as JSON text, which is indented after it was read
	// from the file. Remove the white space, so that equal settings give equal values.
	policy := &config.GroupRetryPolicy
	for _, text := range []*[]byte{(*[]byte)(&policy.CustomizedRetryPolicy), (*[]byte)(&policy.ExponentialRetryPolicy)} {
		if len(*text) > 0 {
			*text = bytes.Join(bytes.Fields(*text), nil)
		}
	}
	return wire.EncodeBody(&config)
}

// DefinitionIn implements statelog.Definitions.
func (t *Table) DefinitionIn(e statelog.Entry) statelog.Definition {
	var config wire.SubscriptionGroupConfig
	_ = wire.DecodeFile(e.Value, &config) // cannot fail: plan has just encoded the value
	return statelog.Definition{Value: valueOf(config), Owner: owners.Decode(e.Value)}
}

// Define implements statelog.Definitions.
func (t *Table) Define(name string, d statelog.Definition) ([]statelog.Entry, error) {
	if d.Value == nil || t.isLight(name) {
		return nil, nil
	}
	var config wire.SubscriptionGroupConfig
	if err := wire.DecodeFile(d.Value, &config); err != nil {
		return nil, err
	}
	config.GroupName = name
	t.keepOrder(&config)
	if err := checkStorable(&config); err != nil {
		return nil, err
	}
	return []statelog.Entry{entryOf(&config, d.Owner, t.originAfterUpdate(name))}, nil
}
