// Package topics holds the configuration of the broker's topics and creates them, like
// TopicConfigManager and TopicValidator in Apache RocketMQ 5.5.0. A change is a record of the state
// log, and topics.json is its checkpoint. A Registrar is notified of each change before the call
// returns, so an auto-created topic has a route by the time the send is acknowledged.
//
// Lookup, Topic.Config and Topic.Queue may run on event loops; changes may block. Lock order: the
// state log's lock, change, then mu, which is never held during I/O or callbacks.
package topics

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/attribute"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/weakmap"
	"peregrine/store"
	"peregrine/wire"
)

// QueueOpener returns queue handles, creating them in memory if needed, and deletes queues.
// *store.Store implements it.
type QueueOpener interface {
	Queue(topic string, id message.QueueID) *store.Queue
	// Queues calls yield for each known queue until it returns false.
	Queues(yield func(*store.Queue) bool)
	DeleteTopicBefore(topic string, at message.PhyOffset) error
}

// Registrar is notified of changes in data version order. Its methods must return quickly and must
// not modify the table.
type Registrar interface {
	TopicsChanged(changed []wire.TopicConfig, version wire.DataVersion)
	TopicDeleted(name string, version wire.DataVersion)
	// AwaitRoutes is the exception. It may wait for name servers, and is called without a lock.
	AwaitRoutes()
}

// Settings are the parts of the configuration that topics depend on.
type Settings struct {
	Cluster, Broker     string
	OnFirstUse          bool  // see firstuse.go
	AutoCreate          bool  // autoCreateTopicEnable
	DefaultQueueNums    int32 // defaultTopicQueueNums: queues of TBW102
	ClusterTopic        bool  // clusterTopicEnable
	BrokerTopic         bool  // brokerTopicEnable
	Trace               bool  // traceTopicEnable
	TraceTopic          string
	TimerWheel          bool // timerWheelEnable
	ReviveQueueNums     int32
	ProtectSystemTopics bool // validateSystemTopicWhenUpdateTopic
	MixedMessageType    bool // enableMixedMessageType
	Permission          int32
	Light               bool // enableLmq; it cannot change
}

// Options are the dependencies of a Table. All but Kinds, Registrar and Ledgers are required.
type Options struct {
	FS        sysio.FS
	Path      string // of topics.json; its directory exists
	Log       *statelog.Log
	Settings  Settings
	Queues    QueueOpener
	Kinds     Kinds
	Registrar Registrar
	Logger    *slog.Logger
	Now       func() message.Millis
	Ledgers   *budget.Ledgers // optional
}

// Table holds the topics of a broker.
type Table struct {
	settings   atomic.Pointer[Settings]
	queues     QueueOpener
	kinds      Kinds
	logger     *slog.Logger
	now        func() message.Millis
	log        *statelog.Log
	file       *statefile.File
	source     sysio.Source // which copy of the file was read; immutable after Open
	attributes attribute.Set
	system     map[string]bool     // immutable after Open
	light      *weakmap.Map[Topic] // nil without enableLmq

	retirement atomic.Pointer[wire.Retirement] // see retire.go
	claims     *loop.Group                     // see namespace.go

	// See static.go.
	mappingFile    *statefile.File
	savesMappings  atomic.Bool
	loadedMappings map[string]wire.QueueMapping // until Reconcile

	change     sync.Mutex // serializes changes
	registrar  Registrar  // may be nil; called under change
	memory     *budget.Pool
	generation atomic.Uint64 // incremented after each change of the map
	idempotent atomic.Int64  // see HasIdempotent

	mu        sync.RWMutex // guards the fields below
	byName    map[string]*Topic
	retries   map[string][]string // the names of retry topics by their lastWord; see PopRetryCandidates
	deleting  map[string]bool     // see Delete
	version   wire.DataVersion
	restExtra statefile.Extra // unknown members of topics.json
}

// Open reads topics.json or its backup and adds the system topics. It fails if a topic needs an
// unsupported kind of storage. It changes nothing on disk. Call Reconcile after recovery.
func Open(o Options) (_ *Table, err error) {
	t := &Table{
		queues: o.Queues, kinds: o.Kinds, logger: o.Logger, now: o.Now, registrar: o.Registrar,
		file: statefile.New(o.FS, o.Path, o.Logger), attributes: attribute.TopicSet(),
		log: o.Log, byName: make(map[string]*Topic), retries: map[string][]string{}, deleting: map[string]bool{},
		memory: o.Ledgers.Open(budget.Topics), claims: loop.NewGroup(context.Background()),
	}
	t.mappingFile = statefile.New(o.FS, filepath.Join(filepath.Dir(o.Path), "topicQueueMapping.json"), o.Logger)
	t.settings.Store(&o.Settings)
	if o.Settings.Light {
		t.light = new(weakmap.Map[Topic])
	}
	var loaded content
	t.source, err = t.file.Load(func(data []byte) (err error) {
		loaded, err = parse(data)
		return err
	})
	if err != nil {
		return nil, err
	}
	if t.source == sysio.SourceNone {
		t.version = wire.DataVersion{Timestamp: int64(t.now())}
	} else if err := t.adopt(loaded); err != nil {
		return nil, err
	}
	if err := t.loadMappings(); err != nil {
		return nil, err
	}
	t.addSystemTopics()
	// The loaded topics were inserted before addSystemTopics had listed the system names, so set
	// their flags now.
	for name, topic := range t.byName {
		topic.system = t.IsSystem(name)
	}
	if len(t.followSettings()) > 0 {
		t.version.Counter++
	}
	t.touch()
	o.Log.Register(statelog.Topics, statelog.Table{Apply: t.apply, File: t.file, Save: t.Save})
	return t, nil
}

// content is the parsed topics.json.
type content struct {
	version  wire.DataVersion
	configs  map[string]wire.TopicConfig
	extras   map[string]statefile.Extra // by topic
	rest     statefile.Extra
	deleting []string
}

type fileLayout struct {
	DataVersion      *wire.DataVersion          `json:"dataVersion,omitempty"`
	Deleting         []string                   `json:"peregrineDeleting,omitempty"`
	TopicConfigTable map[string]json.RawMessage `json:"topicConfigTable"`
}

func parse(data []byte) (content, error) {
	c := content{configs: map[string]wire.TopicConfig{}, extras: map[string]statefile.Extra{}}
	var layout fileLayout
	standard, err := statefile.Decode(data, &layout)
	if err != nil {
		return c, err
	}
	if layout.TopicConfigTable == nil {
		return c, errors.New("topicConfigTable is missing")
	}
	if layout.DataVersion != nil {
		c.version = *layout.DataVersion
	}
	for name, raw := range layout.TopicConfigTable {
		var config wire.TopicConfig
		if err := wire.DecodeFile(raw, &config); err != nil {
			return c, fmt.Errorf("topic %q: %w", name, err)
		}
		config.TopicName = name
		c.configs[name] = config
		if extra := statefile.Unknown(raw, config); extra != nil {
			c.extras[name] = extra
		}
	}
	c.deleting = layout.Deleting
	c.rest = statefile.Unknown(standard, layout)
	return c, nil
}

func (t *Table) adopt(c content) error {
	for name, config := range c.configs {
		if err := cmp.Or(servable(&config), t.checkNotLight(name)); err != nil {
			return fmt.Errorf("%s: topic %s: %w; nothing was changed", t.file.Path(), name, err)
		}
		t.insertFor(owners.In(c.extras[name]), config, c.extras[name])
	}
	for _, name := range c.deleting {
		t.deleting[name] = true
	}
	t.version = c.version
	t.restExtra = c.rest
	return nil
}

// insert is insertFor without a change of the owner.
func (t *Table) insert(config wire.TopicConfig) *Topic {
	return t.insertFor(t.Find(config.TopicName).Owner(), config, nil)
}

// insertFor adds or replaces a topic. The caller holds change, unless the table is not shared yet.
func (t *Table) insertFor(owner account.ID, config wire.TopicConfig, extra statefile.Extra) *Topic {
	if config.Attributes == nil {
		config.Attributes = map[string]string{}
	}
	if config.Mapping != nil {
		t.savesMappings.Store(true)
	}
	t.announce(&config)
	t.noteRetirement(&config)
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.deleting, config.TopicName)
	var before message.Millis
	topic := t.byName[config.TopicName]
	if topic == nil {
		topic = &Topic{name: config.TopicName, nameBytes: []byte(config.TopicName), system: t.IsSystem(config.TopicName),
			forbidden: SendForbidden(config.TopicName),
			opener:    t.queues, extra: extra}
		t.byName[config.TopicName] = topic
		t.listRetryTopic(topic.name)
	} else {
		t.release(topic)
		before = topic.IdempotenceWindow()
	}
	t.memory.Add(owner, sizeOf(&config, owner))
	t.countIdempotent(before, windowOf(&config))
	topic.setConfig(config, owner)
	return topic
}

func (t *Table) addSystemTopics() {
	s := t.settings.Load()
	t.system = alwaysSystem()
	add := func(when bool, name string, queues, perm int32) {
		t.system[name] = true
		if when && t.Lookup([]byte(name)) == nil {
			config := defaultConfig(name)
			config.ReadQueueNums = queues
			config.WriteQueueNums = queues
			config.Perm = perm
			t.insert(config)
		}
	}
	const readWrite = PermRead | PermWrite
	add(true, SelfTestTopic, 1, readWrite)
	add(s.AutoCreate, wire.AutoCreateTopic, s.DefaultQueueNums, PermInherit|readWrite)
	add(true, BenchmarkTopic, 1024, readWrite)
	add(true, s.Cluster, 16, templatePerm(s.ClusterTopic))
	add(true, s.Broker, 1, templatePerm(s.BrokerTopic))
	add(true, OffsetMovedTopic, 1, readWrite)
	add(true, ScheduleTopic, scheduleQueueNums, readWrite)
	add(s.Trace, s.TraceTopic, 1, readWrite)
	add(true, s.Cluster+wire.ReplySuffix, 1, readWrite)
	add(true, RevivePrefix+s.Cluster, s.ReviveQueueNums, readWrite)
	add(true, syncMemberPrefix+s.Broker, 1, PermInherit)
	add(true, HalfTopic, 1, readWrite)
	add(true, OpHalfTopic, 1, readWrite)
	add(true, rocksHalfTopic, 1, readWrite)
	add(true, rocksOpHalfTopic, 1, readWrite)
	add(s.TimerWheel, TimerTopic, 1, readWrite)
}

func templatePerm(enabled bool) int32 {
	if enabled {
		return PermInherit | PermRead | PermWrite
	}
	return PermInherit
}

// followSettings updates the topics that are derived from settings, so that values saved by an
// earlier run do not override them. Where administrators may edit system topics, only the inherit
// bit of TBW102 follows. The caller holds change, unless the table is not shared yet.
func (t *Table) followSettings() (changed []wire.TopicConfig) {
	s := t.settings.Load()
	update := func(name string, edit func(*wire.TopicConfig)) {
		topic := t.Find(name)
		if topic == nil {
			return
		}
		config := *topic.Config()
		if edit(&config); !equalConfigs(&config, topic.Config()) {
			t.insert(config)
			changed = append(changed, config)
			t.logger.Info("system topic adjusted to the settings", "topic", name, "perm", config.Perm, "queues", config.WriteQueueNums)
		}
	}
	created := s.AutoCreate && t.Find(wire.AutoCreateTopic) == nil
	if created {
		t.insert(defaultConfig(wire.AutoCreateTopic))
	}
	update(wire.AutoCreateTopic, func(c *wire.TopicConfig) {
		c.Perm &^= PermInherit
		if s.AutoCreate {
			c.Perm |= PermInherit
		}
		if created || s.ProtectSystemTopics {
			c.ReadQueueNums = s.DefaultQueueNums
			c.WriteQueueNums = s.DefaultQueueNums
		}
	})
	if s.ProtectSystemTopics && s.Cluster != s.Broker {
		update(s.Cluster, func(c *wire.TopicConfig) { c.Perm = templatePerm(s.ClusterTopic) })
		update(s.Broker, func(c *wire.TopicConfig) { c.Perm = templatePerm(s.BrokerTopic) })
	}
	return changed
}

func (t *Table) release(topic *Topic) {
	t.memory.Add(topic.Owner(), -sizeOf(topic.Config(), topic.Owner()))
}

// sizeOf estimates the memory of a topic, which exceeds its size in the file.
func sizeOf(config *wire.TopicConfig, owner account.ID) int64 {
	n := topicBytes + 4*len(config.TopicName)
	for key, value := range config.Attributes {
		n += attributeBytes + 3*(len(key)+len(value))
	}
	if m := config.Mapping; m != nil {
		n += topicBytes + len(m.HostedQueues)*(hostedQueueBytes+2*len(m.BrokerName))
	}
	if owner.IsTenant() {
		n += queueBytes * max(0, int(max(config.ReadQueueNums, config.WriteQueueNums))-usualQueues)
	}
	return int64(n)
}

// Lookup returns the named topic, or nil.
//
// hot: 0 allocs, one read lock.
func (t *Table) Lookup(name []byte) *Topic {
	t.mu.RLock()
	topic := t.byName[string(name)]
	t.mu.RUnlock()
	if topic == nil && t.light != nil {
		return t.lightTopic(name)
	}
	return topic
}

// Find is Lookup for a string.
func (t *Table) Find(name string) *Topic { return t.Lookup([]byte(name)) }

// Version increases with every change. Callers that cache a *Topic use it for invalidation.
//
// hot: 0 allocs.
func (t *Table) Version() uint64 { return t.generation.Load() }

// IsSystem reports whether name is a system topic, which administrators may not change.
func (t *Table) IsSystem(name string) bool { return t.IsSystemName([]byte(name)) }

// IsSystemName is IsSystem for a byte slice.
//
// hot: 0 allocs.
func (t *Table) IsSystemName(name []byte) bool {
	return t.system[string(name)] || bytes.HasPrefix(name, systemPrefixBytes)
}

var systemPrefixBytes = []byte(systemPrefix)

// IsOrder reports whether a topic exists and is ordered.
func (t *Table) IsOrder(name string) bool {
	topic := t.Find(name)
	return topic != nil && topic.Config().Order
}

// SystemNames returns the sorted system topics, except those recognized only by a prefix.
func (t *Table) SystemNames() []string { return slices.Sorted(maps.Keys(t.system)) }

// Count returns how many topics there are.
func (t *Table) Count() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.byName)
}

// Snapshot returns all topics, sorted by name, with the data version that they belong to.
func (t *Table) Snapshot() ([]*Topic, wire.DataVersion) {
	t.mu.RLock()
	topics := slices.Collect(maps.Values(t.byName))
	version := t.version
	t.mu.RUnlock()
	slices.SortFunc(topics, func(a, b *Topic) int { return strings.Compare(a.name, b.name) })
	return topics, version
}

// WithUnreadQueues returns the topics that have more write queues than read queues, sorted by name.
func (t *Table) WithUnreadQueues() (topics []*Topic) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, topic := range t.byName {
		if config := topic.Config(); config.WriteQueueNums > config.ReadQueueNums {
			topics = append(topics, topic)
		}
	}
	slices.SortFunc(topics, func(a, b *Topic) int { return strings.Compare(a.name, b.name) })
	return topics
}

// Configs returns the configurations of all topics as they are registered with a name server, with
// their data version.
func (t *Table) Configs() ([]wire.TopicConfig, wire.DataVersion) {
	topics, version := t.Snapshot()
	configs := make([]wire.TopicConfig, len(topics))
	for i, topic := range topics {
		configs[i] = t.registered(*topic.Config())
	}
	return configs, version
}

// registered masks a topic's permission with brokerPermission (BrokerController.registerBrokerAll).
func (t *Table) registered(config wire.TopicConfig) wire.TopicConfig {
	if allowed := t.settings.Load().Permission; allowed&(PermRead|PermWrite) != PermRead|PermWrite {
		config.Perm &= allowed
	}
	config.Perm = t.Retirement().Restrict(config.Perm)
	// Tag the topic with a hash of its owner. A name server whose table is full evicts routes by
	// owner, so it must know which topics belong together. It need not learn the user's name.
	if name := t.Find(config.TopicName).Owner().Username(); name != "" {
		sum := sha256.Sum256([]byte(name))
		attributes := map[string]string{account.RouteAttribute: hex.EncodeToString(sum[:8])}
		maps.Copy(attributes, config.Attributes)
		config.Attributes = attributes
	}
	return config
}

// Configure applies changed settings. A new Permission re-registers all topics.
func (t *Table) Configure(s Settings) {
	t.change.Lock()
	defer t.change.Unlock()
	old := t.settings.Swap(&s)
	if changed := t.followSettings(); len(changed) > 0 {
		t.bump(changed)
	}
	if old.Permission != s.Permission {
		configs, _ := t.Configs()
		t.bump(configs) // a name server ignores changes that come with an unchanged version
	}
}

// WithConfigs passes the result of Configs to f, and holds changes back until it returns.
func (t *Table) WithConfigs(f func([]wire.TopicConfig, wire.DataVersion)) {
	t.change.Lock()
	defer t.change.Unlock()
	f(t.Configs())
}

// nextVersion advances the data version. The caller holds change.
func (t *Table) nextVersion() wire.DataVersion {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.version.Timestamp = int64(t.now())
	t.version.Counter++
	t.touch()
	return t.version
}

// bump advances the data version and notifies the registrar. The caller holds change.
func (t *Table) bump(changed []wire.TopicConfig) {
	version := t.nextVersion()
	if t.registrar == nil {
		return
	}
	notified := make([]wire.TopicConfig, len(changed))
	for i, config := range changed {
		notified[i] = t.registered(config)
	}
	t.registrar.TopicsChanged(notified, version)
}

// awaitRoutes precedes the response to a client that may ask for the route of a changed topic next.
func (t *Table) awaitRoutes() {
	if t.registrar != nil {
		t.registrar.AwaitRoutes()
	}
}

// touch follows each change of the map.
func (t *Table) touch() {
	t.generation.Add(1)
	t.file.Touch()
	t.mappingFile.Touch()
}

// Save writes topics.json if something changed since the last write.
func (t *Table) Save() error {
	if err := t.file.Save(t.encode); err != nil {
		return err
	}
	return t.saveMappings()
}

func (t *Table) encode() []byte {
	topics, version := t.Snapshot()
	t.mu.RLock()
	rest := t.restExtra
	t.mu.RUnlock()
	frame := fileLayout{DataVersion: &version, Deleting: t.Deleting(), TopicConfigTable: map[string]json.RawMessage{}}
	text := statefile.AppendPretty(nil, statefile.Merge(frame, rest))
	if len(topics) == 0 {
		return text
	}
	// Splice in the pre-encoded entries. Only the top-level member is indented by a single tab.
	const table = "\n\t\"topicConfigTable\":{"
	at := bytes.Index(text, []byte(table+"}")) + len(table)
	size := len(text)
	for _, topic := range topics {
		size += len(topic.name) + len(topic.state.Load().text) + 8
	}
	file := append(make([]byte, 0, size), text[:at]...)
	for i, topic := range topics {
		if i > 0 {
			file = append(file, ',')
		}
		file = append(file, "\n\t\t"...)
		file = append(wire.AppendBody(file, topic.name), ':')
		file = append(file, topic.state.Load().text...)
	}
	file = append(file, "\n\t"...)
	return append(file, text[at:]...)
}

// DataVersion returns the version of the table.
func (t *Table) DataVersion() wire.DataVersion {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.version
}
