package topics

import (
	"encoding/json"
	"errors"
	"maps"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/owners"
	"peregrine/internal/message"
	"peregrine/wire"
)

// definition is what a topic has alike on all its brokers. Queues and permission are each broker's
// own, since operators change them to fill or to empty one.
type definition struct {
	Attributes map[string]string `json:"attributes,omitempty"`
	Order      bool              `json:"order,omitempty"`
}

func definitionOf(config *wire.TopicConfig) statelog.Definition {
	value, _ := json.Marshal(definition{config.Attributes, config.Order})
	return statelog.Definition{Value: value, IsOrderedTopic: config.IsOrdered()}
}

// IsShared reports whether a catalog would define a topic. Brokers create the others by themselves.
func (t *Table) IsShared(name string) bool {
	isOfGroup := strings.HasPrefix(name, wire.RetryPrefix) || strings.HasPrefix(name, wire.DLQPrefix)
	return !isOfGroup && !t.IsSystem(name) && !message.IsLightName(name) && CheckName(name) == nil
}

// SharedNames implements statelog.Definitions.
func (t *Table) SharedNames() (list []string) {
	topics, _ := t.Snapshot()
	for _, topic := range topics {
		if t.IsShared(topic.name) {
			list = append(list, topic.name)
		}
	}
	return list
}

// Definition implements statelog.Definitions.
func (t *Table) Definition(name string) statelog.Definition {
	topic := t.Find(name)
	if topic == nil || !t.IsShared(name) {
		return statelog.Definition{}
	}
	return definitionOf(topic.Config())
}

// DefinitionIn implements statelog.Definitions.
func (t *Table) DefinitionIn(e statelog.Entry) statelog.Definition {
	var config wire.TopicConfig
	_ = wire.DecodeFile(e.Value, &config) // cannot fail: planned has just encoded the value
	return definitionOf(&config)
}

// Define implements statelog.Definitions.
func (t *Table) Define(name string, d statelog.Definition) ([]statelog.Entry, error) {
	topic := t.Find(name)
	if topic == nil || d.Value == nil || !t.IsShared(name) {
		return nil, nil
	}
	var shared definition
	if err := json.Unmarshal(d.Value, &shared); err != nil {
		return nil, err
	}
	config := *topic.Config()
	config.Attributes = shared.Attributes
	config.Order = shared.Order
	if KindOf(&config) != topic.Kind() || servable(&config) != nil {
		return nil, errOtherKind
	}
	return []statelog.Entry{{Table: statelog.Topics, Key: name, Value: owners.Encode(&config, nil, topic.Owner())}}, nil
}

var errOtherKind = errors.New("the cluster has this topic with another queue.type or cleanup.policy, which cannot be changed")

// inherit gives a topic that is new on this broker what the cluster has defined for it, except for
// the attributes that it already has.
func (t *Table) inherit(config *wire.TopicConfig) error {
	value := t.log.SharedTopic(config.TopicName)
	if len(value) == 0 {
		return nil
	}
	var shared definition
	if err := json.Unmarshal(value, &shared); err != nil {
		return err
	}
	attributes := map[string]string{}
	maps.Copy(attributes, shared.Attributes)
	maps.Copy(attributes, config.Attributes)
	config.Attributes = attributes
	config.Order = config.Order || shared.Order
	if KindOf(config) != KindOf(&wire.TopicConfig{Attributes: shared.Attributes}) {
		return errOtherKind
	}
	return nil
}

// IsFIFO reports whether a topic has the type FIFO, here or on other brokers of the catalog.
func (t *Table) IsFIFO(name string) bool {
	config := wire.TopicConfig{TopicName: name}
	if topic := t.Find(name); topic != nil {
		config = *topic.Config()
	} else {
		_ = t.inherit(&config) // a topic of another kind of storage still has its type
	}
	return config.Attributes["message.type"] == "FIFO"
}

// alterAttributes replaces the signed changes in config by their result. current is nil for a new
// topic.
func (t *Table) alterAttributes(config, current *wire.TopicConfig) (err error) {
	if current == nil {
		config.Attributes, err = t.attributes.Alter(true, nil, config.Attributes)
		if err != nil {
			return err
		}
		return t.inherit(config)
	}
	changes := t.attributes.WithoutRemoved(current.Attributes, config.Attributes)
	config.Attributes, err = t.attributes.Alter(false, current.Attributes, changes)
	return err
}
