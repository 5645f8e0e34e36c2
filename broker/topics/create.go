package topics

import (
	"maps"
	"strings"

	"peregrine/broker/attribute"
	"peregrine/broker/names"
	"peregrine/wire"
)

// Hint is the suffix of Apache's remarks about missing topics and groups.
const Hint = "See https://rocketmq.apache.org/docs/bestPractice/06FAQ for further details."

// NotExist returns the error for a send to a topic that cannot be created
// (AbstractSendMessageProcessor).
func NotExist(topic string) *wire.Error {
	return wire.NewError(wire.ResponseTopicNotExist, "topic["+names.Quote(topic)+"] not exist, apply first please!\n"+Hint)
}

// SendForbiddenError returns the error for a send to a topic that only the broker writes.
func SendForbiddenError(topic string) *wire.Error {
	return wire.NewError(wire.ResponseNoPermission, "Sending message to topic["+topic+"] is forbidden.")
}

func defaultConfig(name string) wire.TopicConfig {
	return wire.TopicConfig{
		Attributes: map[string]string{}, Perm: PermRead | PermWrite, ReadQueueNums: 16, WriteQueueNums: 16,
		TopicFilterType: wire.TopicFilterSingleTag, TopicName: name,
	}
}

// SendCreation describes a send to a topic that does not exist.
type SendCreation struct {
	Topic, DefaultTopic string
	QueueNums           int32 // defaultTopicQueueNums of the header
	UnitMode            bool
}

// CreateOnSend returns the topic of a send, creating it from its template
// (TopicConfigManager.createTopicInSendMessageMethod) or, failing that, as a retry topic.
func (t *Table) CreateOnSend(c SendCreation) (*Topic, *wire.Error) {
	if rejection := CheckName(c.Topic); rejection != nil {
		return nil, rejection
	}
	if !t.acquire() {
		return nil, NotExist(c.Topic)
	}
	topic, generation := t.createFromTemplate(c)
	t.release()
	if generation != 0 {
		t.persist(generation)
	}
	if topic == nil {
		if strings.HasPrefix(c.Topic, RetryPrefix) {
			return t.createPlain(c.Topic, 1, false, c.UnitMode)
		}
		return nil, NotExist(c.Topic)
	}
	return topic, nil
}

// createFromTemplate returns the topic, and the generation to persist if it changed the table. The
// caller has the token.
func (t *Table) createFromTemplate(c SendCreation) (*Topic, uint64) {
	if topic := t.Find(c.Topic); topic != nil {
		return topic, 0
	}
	template := t.Find(c.DefaultTopic)
	if template == nil {
		return nil, 0
	}
	model := *template.Config()
	if c.DefaultTopic == AutoCreateTopic && !t.settings.Load().AutoCreate && model.Perm != PermRead|PermWrite {
		// The template is left over from a run with auto-creation on. Clear its inherit bit
		// permanently.
		model.Perm = PermRead | PermWrite
		t.insert(model, nil)
		return nil, t.bump([]wire.TopicConfig{model}, "")
	}
	if model.Perm&PermInherit == 0 || t.full() {
		return nil, 0
	}
	config := defaultConfig(c.Topic)
	queues := max(0, min(c.QueueNums, model.WriteQueueNums))
	config.ReadQueueNums, config.WriteQueueNums = queues, queues
	config.Perm = model.Perm &^ PermInherit
	config.TopicFilterType = model.TopicFilterType
	if c.UnitMode {
		config.TopicSysFlag = wire.TopicSysFlagUnit
	}
	topic := t.insert(config, nil)
	t.logger.Info("topic auto-created", "topic", c.Topic, "queues", queues, "template", c.DefaultTopic)
	return topic, t.bump([]wire.TopicConfig{config}, "")
}

func (t *Table) full() bool {
	if t.Count() < CountMax {
		return false
	}
	t.logger.Warn("topic not created: too many topics", "topics", CountMax)
	return true
}

// CreateRetryTopic returns %RETRY%group, creating it if needed
// (createTopicInSendMessageBackMethod). order is also applied to an existing topic.
func (t *Table) CreateRetryTopic(group string, queueNums int32, order, unitMode bool) (*Topic, *wire.Error) {
	return t.createPlain(RetryPrefix+group, queueNums, order, unitMode)
}

// CreateDeadLetterTopic returns %DLQ%group, creating it with one queue if needed.
func (t *Table) CreateDeadLetterTopic(group string) (*Topic, *wire.Error) {
	return t.createPlain(DLQPrefix+group, 1, false, false)
}

// CreateDiscardTopic returns TRANS_CHECK_MAX_TIME_TOPIC, creating it if needed
// (createTopicOfTranCheckMaxTime).
func (t *Table) CreateDiscardTopic() (*Topic, *wire.Error) {
	return t.createPlain(CheckMaxTimeTopic, 1, false, false)
}

func (t *Table) createPlain(name string, queueNums int32, order, unitMode bool) (*Topic, *wire.Error) {
	if topic := t.Find(name); topic != nil && topic.Config().Order == order {
		return topic, nil
	}
	if rejection := CheckName(name); rejection != nil {
		return nil, rejection
	}
	if !t.acquire() {
		return nil, NotExist(name)
	}
	topic := t.Find(name)
	if topic != nil && topic.Config().Order == order || topic == nil && t.full() {
		t.release()
		if topic == nil {
			return nil, NotExist(name)
		}
		return topic, nil
	}
	var config wire.TopicConfig
	if topic != nil {
		config = *topic.Config()
	} else {
		config = defaultConfig(name)
		queueNums = max(queueNums, 0) // may be negative for a group without retries
		config.ReadQueueNums, config.WriteQueueNums = queueNums, queueNums
		if unitMode {
			config.TopicSysFlag = wire.TopicSysFlagUnitSub
		}
	}
	config.Order = order
	topic = t.insert(config, nil)
	generation := t.bump([]wire.TopicConfig{config}, "")
	t.release()
	t.persist(generation)
	return topic, nil
}

// UpdateOrCreate sets a topic's configuration, unless it is unchanged. config.Attributes holds
// signed changes, not values.
func (t *Table) UpdateOrCreate(config wire.TopicConfig) *wire.Error {
	return t.UpdateOrCreateAll([]wire.TopicConfig{config})
}

// UpdateOrCreateAll applies all the configurations under one data version, or none.
func (t *Table) UpdateOrCreateAll(configs []wire.TopicConfig) *wire.Error {
	if len(configs) > listMax {
		return wire.NewError(wire.ResponseInvalidParameter, "too many topics in one request")
	}
	for i := range configs {
		if rejection := t.checkUpdate(&configs[i]); rejection != nil {
			return rejection
		}
	}
	if !t.acquire() {
		return wire.NewError(wire.ResponseSystemError, "the topic table is busy, try again")
	}
	changed, rejection := t.merged(configs)
	if rejection != nil || len(changed) == 0 {
		t.release()
		return rejection
	}
	for _, config := range changed {
		t.insert(config, nil)
	}
	generation := t.bump(changed, "")
	t.release()
	t.persist(generation)
	return nil
}

func (t *Table) checkUpdate(config *wire.TopicConfig) *wire.Error {
	if rejection := CheckName(config.TopicName); rejection != nil {
		return rejection
	}
	if t.settings.Load().ProtectSystemTopics && t.IsSystem(config.TopicName) {
		return wire.NewError(wire.ResponseInvalidParameter, "The topic["+config.TopicName+"] is conflict with system topic.")
	}
	if rejection := validateNumbers(*config); rejection != nil {
		return rejection
	}
	if config.Attributes["+message.type"] == "MIXED" && !t.settings.Load().MixedMessageType {
		return wire.NewError(wire.ResponseInvalidParameter, "MIXED message type is not supported.")
	}
	return nil
}

// merged turns changes into whole configurations and drops those that change nothing. The caller
// has the token.
func (t *Table) merged(configs []wire.TopicConfig) ([]wire.TopicConfig, *wire.Error) {
	var changed []wire.TopicConfig
	added := 0
	for _, config := range configs {
		var current *wire.TopicConfig
		var attributes map[string]string
		if topic := t.Find(config.TopicName); topic != nil {
			current = topic.Config()
			attributes = current.Attributes
		} else {
			added++
		}
		var err error
		if config.Attributes, err = t.attributes.Alter(current == nil, attributes, config.Attributes); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, err.Error())
		}
		// Apache RocketMQ stores such topics differently, so they cannot be served as ordinary
		// ones.
		if err := servable(&config); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, err.Error())
		}
		if current == nil || !equalConfigs(current, &config) {
			changed = append(changed, config)
		}
	}
	if t.Count()+added > CountMax {
		return nil, wire.NewError(wire.ResponseSystemError, "the topic table is full")
	}
	return changed, nil
}

func equalConfigs(a, b *wire.TopicConfig) bool {
	return a.TopicName == b.TopicName && a.ReadQueueNums == b.ReadQueueNums && a.WriteQueueNums == b.WriteQueueNums &&
		a.Perm == b.Perm && a.TopicFilterType == b.TopicFilterType && a.TopicSysFlag == b.TopicSysFlag && a.Order == b.Order &&
		maps.Equal(a.Attributes, b.Attributes)
}

// ParseAttributes parses the attributes field of UPDATE_AND_CREATE_TOPIC into signed changes.
func ParseAttributes(text string) (map[string]string, *wire.Error) {
	changes, err := attribute.ParseList(text)
	if err != nil {
		return nil, wire.NewError(wire.ResponseSystemError, err.Error())
	}
	return changes, nil
}

// Delete removes a topic from the table, if it exists. Blank names and system topics are rejected.
func (t *Table) Delete(name string) *wire.Error {
	if isBlank(name) {
		return wire.NewError(wire.ResponseInvalidParameter, "The specified topic is blank.")
	}
	if t.IsSystem(name) {
		return wire.NewError(wire.ResponseInvalidParameter, "The topic["+names.Quote(name)+"] is conflict with system topic.")
	}
	if !t.acquire() {
		return wire.NewError(wire.ResponseSystemError, "the topic table is busy, try again")
	}
	t.mu.Lock()
	_, there := t.byName[name]
	delete(t.byName, name)
	t.mu.Unlock()
	if !there {
		t.release()
		return nil
	}
	generation := t.bump(nil, name)
	t.release()
	t.persist(generation)
	t.logger.Info("topic deleted", "topic", name)
	return nil
}

// Page returns the topics [from, from+count) in name order and the total number of topics. A count
// of 0 or less means all.
func (t *Table) Page(from, count int) (page []wire.TopicConfig, total int, version wire.DataVersion) {
	topics, version := t.Snapshot()
	total = len(topics)
	if count > 0 {
		from = min(max(from, 0), total)
		topics = topics[from:min(total, from+min(count, pageMax))]
	}
	for _, topic := range topics {
		page = append(page, *topic.Config())
	}
	return page, total, version
}
