package topics

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/attribute"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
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
	By                  account.ID
}

// CreateOnSend returns the topic of a send, creating it from its template
// (TopicConfigManager.createTopicInSendMessageMethod) or, failing that, as a retry topic.
func (t *Table) CreateOnSend(c SendCreation) (*Topic, *wire.Error) {
	if rejection := CheckName(c.Topic); rejection != nil {
		return nil, rejection
	}
	defer t.awaitRoutes()
	rejection := t.log.Append(t.planned(c.By, func() ([]wire.TopicConfig, *wire.Error) { return t.fromTemplate(c) }))
	topic := t.Find(c.Topic)
	switch {
	case topic != nil:
		return topic, nil
	case rejection != nil:
		return nil, rejection
	case strings.HasPrefix(c.Topic, wire.RetryPrefix):
		return t.createPlain(c.By, c.Topic, 1, false, c.UnitMode)
	}
	return nil, NotExist(c.Topic)
}

// QueueNumsOnSend returns the number of queues with which CreateOnSend would create a topic. ok is
// false if it would create none.
func (t *Table) QueueNumsOnSend(c SendCreation) (n int32, ok bool) {
	if model, queues := t.template(c); model != nil {
		return queues, true
	}
	return 1, strings.HasPrefix(c.Topic, wire.RetryPrefix)
}

// template returns the configuration that a send may inherit, or nil, and the queues it would get.
func (t *Table) template(c SendCreation) (model *wire.TopicConfig, queues int32) {
	topic := t.Find(c.DefaultTopic)
	if topic == nil || !t.settings.Load().AutoCreate || topic.Config().Perm&PermInherit == 0 {
		return nil, 0
	}
	model = topic.Config()
	return model, max(0, min(c.QueueNums, model.WriteQueueNums))
}

// fromTemplate returns the configuration with which a send creates its topic, if it does. The
// caller holds change.
func (t *Table) fromTemplate(c SendCreation) ([]wire.TopicConfig, *wire.Error) {
	if t.Find(c.Topic) != nil {
		return nil, nil
	}
	model, queues := t.template(c)
	config := defaultConfig(c.Topic)
	if model == nil {
		return nil, nil
	}
	config.ReadQueueNums = queues
	config.WriteQueueNums = queues
	config.Perm = model.Perm &^ PermInherit
	config.TopicFilterType = model.TopicFilterType
	if c.UnitMode {
		config.TopicSysFlag = wire.TopicSysFlagUnit
	}
	if err := t.inherit(&config); err != nil {
		return nil, wire.NewError(wire.ResponseSystemError, err.Error())
	}
	if !t.fits(c.By, sizeOf(&config, c.By)) {
		return nil, owners.Rejection(c.By, budget.Topics, nil)
	}
	t.logger.Info("auto-creating a topic", "topic", c.Topic, "queues", queues, "template", c.DefaultTopic)
	return []wire.TopicConfig{config}, nil
}

// resize is owners.Resize for a topic that is to get config.
func (t *Table) resize(by account.ID, config *wire.TopicConfig) (owner account.ID, added int64) {
	var before int64
	topic := t.Find(config.TopicName)
	if topic != nil {
		before = sizeOf(topic.Config(), by)
	}
	owner, added = owners.Resize(by, topic.Owner(), before, sizeOf(config, by))

	// If an administrator enlarges a topic, for example by adding queues, the topic loses its
	// owner. The added queues must not use up the share of the tenant who created it.
	if topic != nil && !by.IsTenant() && sizeOf(config, owner) > sizeOf(topic.Config(), owner) {
		return account.None, added
	}
	return owner, added
}

// fits reports whether the table may grow by n bytes. The caller holds change.
func (t *Table) fits(by account.ID, n int64) bool {
	if t.memory.Fits(by, n) {
		return true
	}
	t.logger.Warn("the topic table is full", "account", by.String(), "topics", t.Count(), "bytesMax", t.memory.Limit(),
		"hint", "delete unused topics or raise the memory limit")
	return false
}

// fitsWithMargin is fits for the retry or dead letter topic of a failed message, for which a full
// table still has some room. The caller holds change.
func (t *Table) fitsWithMargin(by account.ID, n int64) bool {
	return t.memory.FitsWithMargin(by, n, t.memory.Max()/copyMarginDivisor)
}

// CreateRetryTopic returns %RETRY%group, creating it if needed
// (createTopicInSendMessageBackMethod). An existing topic takes on order and grows to queueNums.
func (t *Table) CreateRetryTopic(by account.ID, group string, queueNums int32, order, unitMode bool) (*Topic, *wire.Error) {
	return t.createPlain(by, wire.RetryPrefix+group, queueNums, order, unitMode)
}

// CreateDeadLetterTopic returns %DLQ%group, creating it or adding queues if needed.
func (t *Table) CreateDeadLetterTopic(by account.ID, group string) (*Topic, *wire.Error) {
	return t.createPlain(by, wire.DLQPrefix+group, 1, false, false)
}

// CreatePopRetryTopic returns a POP retry topic, creating it or adding queues if needed
// (PopReviveService.addRetryTopicIfNotExist).
func (t *Table) CreatePopRetryTopic(by account.ID, name string, queueNums int32) (*Topic, *wire.Error) {
	return t.create(by, Required{Name: name, QueueNums: queueNums, popRetry: true})
}

// CreateDiscardTopic returns TRANS_CHECK_MAX_TIME_TOPIC, creating it if needed
// (createTopicOfTranCheckMaxTime).
func (t *Table) CreateDiscardTopic() (*Topic, *wire.Error) {
	return t.createPlain(account.None, CheckMaxTimeTopic, 1, false, false)
}

func (t *Table) createPlain(by account.ID, name string, queueNums int32, order, unitMode bool) (*Topic, *wire.Error) {
	return t.create(by, Required{Name: name, QueueNums: queueNums, Order: order, UnitMode: unitMode})
}

func (t *Table) create(by account.ID, r Required) (*Topic, *wire.Error) {
	r.forCopy = true
	// Use ensure and not Ensure, which may wait for the name servers. POP and transactions call
	// this while they hold their locks.
	rejection := t.ensure(by, []Required{r})
	if topic := t.Find(r.Name); topic != nil {
		return topic, nil
	}
	if !r.popRetry {
		rejection = cmp.Or(CheckName(r.Name), rejection)
	}
	return nil, cmp.Or(rejection, NotExist(r.Name))
}

// Required describes a topic that the broker needs, such as a retry topic.
type Required struct {
	Name            string
	QueueNums       int32 // at least
	Order, UnitMode bool
	popRetry        bool
	forCopy         bool // a message that has been handed out is waiting for it
}

// Ensure creates or updates topics with one record and one notification. It omits those that have
// an invalid name or do not fit. It does not wait for the gate: whatever is then stored in the
// topics follows that record in the log.
func (t *Table) Ensure(by account.ID, list []Required) *wire.Error {
	before := t.generation.Load()
	rejection := t.ensure(by, list)
	if t.generation.Load() != before {
		t.awaitRoutes()
	}
	return rejection
}

func (t *Table) ensure(by account.ID, list []Required) *wire.Error {
	outdated := func(r Required) bool {
		_, change := t.plan(r)
		return change
	}
	if !slices.ContainsFunc(list, outdated) {
		return nil
	}
	return t.log.Append(t.planned(by, func() (changed []wire.TopicConfig, _ *wire.Error) {
		var added int64
		full := false
		for _, r := range names.LastOfEach(list, func(r Required) string { return r.Name }) {
			config, change := t.plan(r)
			if _, growth := t.resize(by, &config); change && growth > 0 {
				added += growth
				if !full {
					fitsAsCopy := r.forCopy && t.fitsWithMargin(by, added)
					full = !fitsAsCopy && !t.fits(by, added)
				}
				change = !full
			}
			if change {
				changed = append(changed, config)
			}
		}
		if full && len(changed) == 0 {
			return nil, owners.Rejection(by, budget.Topics, nil)
		}
		return changed, nil
	}))
}

// plan returns the configuration that satisfies r, and whether it must be stored.
func (t *Table) plan(r Required) (config wire.TopicConfig, change bool) {
	// QueueNums may be negative for a group without retries.
	queues := min(max(r.QueueNums, 0), QueueNumsMax)
	if topic := t.Find(r.Name); topic != nil {
		config = *topic.Config()
		config.Order = r.Order
		config.ReadQueueNums = max(config.ReadQueueNums, queues)
		config.WriteQueueNums = max(config.WriteQueueNums, queues)
		return config, !equalConfigs(&config, topic.Config())
	}
	config = defaultConfig(r.Name)
	config.Order = r.Order
	config.ReadQueueNums = queues
	config.WriteQueueNums = queues
	if r.UnitMode {
		config.TopicSysFlag = wire.TopicSysFlagUnitSub
	}
	return config, CheckName(r.Name) == nil || (r.popRetry && isPopRetryV2(r.Name))
}

// UpdateOrCreate sets a topic's configuration, unless it is unchanged. config.Attributes holds
// signed changes, not values.
func (t *Table) UpdateOrCreate(by account.ID, config wire.TopicConfig) *wire.Error {
	return t.UpdateOrCreateAll(by, []wire.TopicConfig{config})
}

// UpdateOrCreateAll applies all the configurations under one data version, or none.
func (t *Table) UpdateOrCreateAll(by account.ID, configs []wire.TopicConfig) *wire.Error {
	if len(configs) > listMax {
		return wire.NewError(wire.ResponseInvalidParameter, "too many topics in one request")
	}
	// A light message queue exists without being created, and has no settings.
	configs = slices.DeleteFunc(configs, func(c wire.TopicConfig) bool { return t.light != nil && message.IsLightName(c.TopicName) })
	var shared []string
	for i := range configs {
		if rejection := t.checkUpdate(&configs[i]); rejection != nil {
			return rejection
		}
		if t.IsShared(configs[i].TopicName) {
			shared = append(shared, configs[i].TopicName)
		}
	}
	defer t.awaitRoutes()
	plan := t.planned(by, func() ([]wire.TopicConfig, *wire.Error) { return t.merged(by, configs) })
	return t.log.ChangeShared(by, statelog.Topics, shared, plan)
}

func (t *Table) checkUpdate(config *wire.TopicConfig) *wire.Error {
	if rejection := CheckName(config.TopicName); rejection != nil {
		return rejection
	}
	// An unlisted topic holds the broker's internal records. If it were added to the table, clients
	// could pull from it.
	if IsUnlisted(config.TopicName) || (t.settings.Load().ProtectSystemTopics && t.IsSystem(config.TopicName)) {
		return wire.NewError(wire.ResponseInvalidParameter, "The topic["+config.TopicName+"] is conflict with system topic.")
	}
	if rejection := validateNumbers(*config); rejection != nil {
		return rejection
	}
	config.TopicFilterType = cmp.Or(config.TopicFilterType, wire.TopicFilterSingleTag)
	if config.TopicFilterType != wire.TopicFilterSingleTag && config.TopicFilterType != wire.TopicFilterMultiTag {
		return wire.NewError(wire.ResponseSystemError, "topicFilterType = ["+names.Quote(config.TopicFilterType)+"] value invalid")
	}
	if config.Attributes["+message.type"] == "MIXED" && !t.settings.Load().MixedMessageType {
		return wire.NewError(wire.ResponseInvalidParameter, "MIXED message type is not supported.")
	}
	return nil
}

// merged turns changes into whole configurations and drops those that change nothing. The caller
// holds change.
func (t *Table) merged(by account.ID, configs []wire.TopicConfig) ([]wire.TopicConfig, *wire.Error) {
	var changed []wire.TopicConfig
	var added int64
	for _, config := range names.LastOfEach(configs, func(c wire.TopicConfig) string { return c.TopicName }) {
		var current *wire.TopicConfig
		if topic := t.Find(config.TopicName); topic != nil {
			current = topic.Config()
		}
		if err := t.alterAttributes(&config, current); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, names.Quote(err.Error()))
		}
		if err := t.mergeMapping(&config, current); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, err.Error())
		}
		// Reject what this broker cannot store, such as a batch topic with compaction. Apache
		// RocketMQ stores such topics in their own way, so they cannot be served as ordinary
		// topics.
		if err := servable(&config); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, names.Quote(err.Error()))
		}
		if err := t.checkWindow(&config); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, err.Error())
		}
		_, growth := t.resize(by, &config)
		added += growth
		if current == nil || !equalConfigs(current, &config) {
			changed = append(changed, config)
		}
	}
	if !t.fits(by, added) {
		full := wire.NewError(wire.ResponseSystemError, "the topic table is full; delete unused topics or raise the memory limit")
		return nil, owners.Rejection(by, budget.Topics, full)
	}
	return changed, nil
}

func equalConfigs(a, b *wire.TopicConfig) bool {
	return a.TopicName == b.TopicName && a.ReadQueueNums == b.ReadQueueNums && a.WriteQueueNums == b.WriteQueueNums &&
		a.Perm == b.Perm && a.TopicFilterType == b.TopicFilterType && a.TopicSysFlag == b.TopicSysFlag && a.Order == b.Order &&
		maps.Equal(a.Attributes, b.Attributes) && equalMappings(a.Mapping, b.Mapping)
}

// ParseAttributes parses the attributes field of UPDATE_AND_CREATE_TOPIC into signed changes.
func ParseAttributes(text string) (map[string]string, *wire.Error) {
	changes, err := attribute.ParseList(text)
	if err != nil {
		return nil, wire.NewError(wire.ResponseSystemError, names.Quote(err.Error()))
	}
	return changes, nil
}

// Page returns the topics [from, from+count) in name order and the total number of topics. A count
// of 0 or less means all; see owners.Page.
func (t *Table) Page(from, count int) (page []wire.TopicConfig, total int, version wire.DataVersion) {
	topics, version := t.Snapshot()
	total = len(topics)
	topics = owners.Page(topics, from, min(count, pageMax), func(topic *Topic) (account.ID, int64) {
		return topic.Owner(), int64(len(topic.name) + len(topic.state.Load().text))
	})
	if count <= 0 && len(topics) < total {
		t.logger.Warn("the list of topics exceeds a frame; leaving out some of the largest accounts", "leftOut", total-len(topics))
	}
	for _, topic := range topics {
		page = append(page, *topic.Config())
	}
	return page, total, version
}
