// Package groups holds the configuration of subscription groups, like SubscriptionGroupManager in
// Apache RocketMQ 5.5.0. A change is a record of the state log, and subscriptionGroup.json is its
// checkpoint. A group exists whether or not it has members; package clients tracks those.
//
// Lookup, LookupOrCreate, Group.Config and ReadForbidden do no I/O and may run on event loops.
// Administrative changes block. Lock order: the lock of the state log or of the file, then mu,
// which is never held during I/O.
package groups

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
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
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/weakmap"
	"peregrine/store"
	"peregrine/wire"
)

const (
	systemPrefix = "CID_RMQ_SYS_"
	// readForbiddenBit is the bit of the forbidden table that stops pulls
	// (PermName.INDEX_PERM_READ).
	readForbiddenBit = 1 << 2
)

// Options are the dependencies and settings of a Table.
type Options struct {
	FS     sysio.FS
	Path   string // of subscriptionGroup.json; its directory exists
	Log    *statelog.Log
	Logger *slog.Logger
	Now    func() message.Millis
	// AutoCreate is autoCreateSubscriptionGroup, AutoCreateSystem enableCreateSysGroup.
	AutoCreate, AutoCreateSystem bool
	Light                        bool            // enableLmq
	Ledgers                      *budget.Ledgers // optional
}

// Table holds the subscription groups of a broker.
type Table struct {
	log        *statelog.Log
	file       *statefile.File
	source     sysio.Source // which copy of the file was read; immutable after Open
	logger     *slog.Logger
	now        func() message.Millis
	autoCreate atomic.Bool
	autoSystem bool
	attributes attribute.Set
	light      *weakmap.Map[Group] // nil without enableLmq

	memory *budget.Pool
	warned atomic.Int64 // minute of the last warning about a full table
	admin  sync.Mutex   // serializes records with Mirror; before mu

	mu      sync.RWMutex // guards the fields below
	byName  map[string]*Group
	version wire.DataVersion
	rest    statefile.Extra
	// forbidden has bits by group and topic. Its inner maps are immutable, and changing it requires
	// admin too.
	forbidden      map[string]map[string]int32
	forbiddenPairs int
	unlogged       []string   // see logSoonLocked
	deletions      []deletion // the latest, oldest first; see IsDeletedAfter
}

// Group is one subscription group.
type Group struct {
	name   string
	bytes  []byte // the name
	light  bool
	config atomic.Pointer[wire.SubscriptionGroupConfig]
	owner  atomic.Value // an account.ID, if the group is in the table
	origin atomic.Pointer[Origin]
	extra  statefile.Extra // unknown JSON fields from the state file; immutable

	lifetime store.Lifetime

	// These are nil, or what the gRPC front end has observed for "peregrine group why".
	Undeliverable atomic.Pointer[Undeliverable]
	Pause         atomic.Pointer[Pause]
}

// Lifetime ends when the group is deleted, which precedes the removal of its offsets.
//
// hot: 0 allocs.
func (g *Group) Lifetime() *store.Lifetime { return &g.lifetime }

// Owner returns the account that the group counts for. g may be nil.
func (g *Group) Owner() (owner account.ID) {
	if g != nil {
		owner, _ = g.owner.Load().(account.ID)
	}
	return owner
}

// Name returns the group's name.
func (g *Group) Name() string { return g.name }

// NameBytes is Name as bytes; shared, must not be changed.
//
// hot: 0 allocs.
func (g *Group) NameBytes() []byte { return g.bytes }

// Config returns the current configuration. It is shared and must not be changed.
//
// hot: 0 allocs.
func (g *Group) Config() *wire.SubscriptionGroupConfig { return g.config.Load() }

type fileLayout struct {
	DataVersion            *wire.DataVersion           `json:"dataVersion,omitempty"`
	ForbiddenTable         map[string]map[string]int32 `json:"forbiddenTable"`
	SubscriptionGroupTable map[string]json.RawMessage  `json:"subscriptionGroupTable"`
}

// Configure changes autoCreateSubscriptionGroup.
func (t *Table) Configure(autoCreate bool) { t.autoCreate.Store(autoCreate) }

// content is the parsed subscriptionGroup.json.
type content struct {
	version   *wire.DataVersion
	forbidden map[string]map[string]int32
	configs   map[string]wire.SubscriptionGroupConfig
	extras    map[string]statefile.Extra
	rest      statefile.Extra
}

// Open reads subscriptionGroup.json or its backup and adds the system groups. It changes nothing on
// disk. Call Reconcile once the other tables are open.
func Open(o Options) (_ *Table, err error) {
	t := &Table{
		log: o.Log, file: statefile.New(o.FS, o.Path, o.Logger), logger: o.Logger, now: o.Now, autoSystem: o.AutoCreateSystem,
		attributes: attribute.GroupSet(), byName: make(map[string]*Group),
		memory: o.Ledgers.Open(budget.Groups),
	}
	t.autoCreate.Store(o.AutoCreate)
	if o.Light {
		t.light = new(weakmap.Map[Group])
	}
	var loaded content
	t.source, err = t.file.Load(func(data []byte) (err error) {
		loaded, err = parse(data)
		return err
	})
	if err != nil {
		return nil, err
	}
	t.version = wire.DataVersion{Timestamp: int64(t.now())}
	if loaded.version != nil {
		t.version = *loaded.version
	}
	t.rest = loaded.rest
	t.forbidden = map[string]map[string]int32{}
	for group, topics := range loaded.forbidden {
		t.setForbidden(group, topics)
	}
	for name, config := range loaded.configs {
		extra := loaded.extras[name]
		t.insert(config, extra, owners.In(extra)).origin.Store(originIn(extra))
	}
	for _, name := range wire.PredefinedGroups() {
		if t.byName[name] == nil {
			t.insert(wire.NewSubscriptionGroupConfig(name), nil, account.None)
		}
	}
	t.file.Touch()
	o.Log.Register(statelog.Groups, statelog.Table{Apply: t.applyGroups, Collect: t.collect, File: t.file, Save: t.Save})
	o.Log.Register(statelog.Forbidden, statelog.Table{Apply: t.applyForbidden, File: t.file, Save: t.Save})
	return t, nil
}

// Reconcile restores the known groups, with default settings, if subscriptionGroup.json or its
// latest version was lost. It logs them. Call it once, before the table is
// shared.
func (t *Table) Reconcile(known []string) {
	if t.source == sysio.SourceMain {
		return
	}
	var made []string
	t.mu.Lock()
	for _, name := range known {
		if t.byName[name] == nil && !t.isLight(name) {
			t.insert(wire.NewSubscriptionGroupConfig(name), nil, account.None)
			made = append(made, name)
		}
	}
	if len(made) > 0 {
		t.bumpLocked()
	}
	t.mu.Unlock()
	if len(made) == 0 {
		return
	}
	t.logger.Warn("restored missing groups with default settings",
		"file", t.file.Path(), "fallback", t.source.String(), "groups", len(made), "names", made[:min(len(made), namesShownMax)],
		"hint", "check their settings")
}

// Found reports which copy of subscriptionGroup.json was read.
func (t *Table) Found() sysio.Source { return t.source }

func parse(data []byte) (content, error) {
	var l fileLayout
	standard, err := statefile.Decode(data, &l)
	if err != nil {
		return content{}, err
	}
	if l.SubscriptionGroupTable == nil {
		return content{}, errors.New("subscriptionGroupTable is missing")
	}
	c := content{version: l.DataVersion, forbidden: l.ForbiddenTable, configs: make(map[string]wire.SubscriptionGroupConfig),
		extras: make(map[string]statefile.Extra), rest: statefile.Unknown(standard, l)}
	for name, raw := range l.SubscriptionGroupTable {
		var config wire.SubscriptionGroupConfig
		if err := wire.DecodeFile(raw, &config); err != nil {
			return content{}, fmt.Errorf("group %q: %w", name, err)
		}
		config.GroupName = name
		c.configs[name] = config
		if extra := statefile.Unknown(raw, config); extra != nil {
			c.extras[name] = extra
		}
	}
	return c, nil
}

// insert adds or replaces a group. The caller holds mu, unless the table is not shared yet.
func (t *Table) insert(config wire.SubscriptionGroupConfig, extra statefile.Extra, owner account.ID) *Group {
	if config.Attributes == nil {
		config.Attributes = map[string]string{}
	}
	g := t.byName[config.GroupName]
	if g == nil {
		g = &Group{name: config.GroupName, bytes: []byte(config.GroupName), extra: extra}
		t.byName[config.GroupName] = g
	} else {
		t.memory.Add(g.Owner(), -sizeOf(g.Config()))
	}
	t.memory.Add(owner, sizeOf(&config))
	g.owner.Store(owner)
	g.config.Store(&config)
	return g
}

// Lookup returns the named group, or nil.
//
// hot: 0 allocs, one read lock.
func (t *Table) Lookup(name []byte) *Group {
	t.mu.RLock()
	g := t.byName[string(name)]
	t.mu.RUnlock()
	if g == nil && t.light != nil {
		return t.lightGroup(name)
	}
	return g
}

// Find is Lookup for a string.
func (t *Table) Find(name string) *Group { return t.Lookup([]byte(name)) }

// AutoCreates reports whether the settings and the name allow LookupOrCreate to create a group.
func (t *Table) AutoCreates(name string) bool {
	isEnabled := t.autoCreate.Load() || (t.autoSystem && strings.HasPrefix(name, systemPrefix))
	return isEnabled && CheckName(name) == nil
}

// LookupOrCreate returns a group, creating it with default settings if auto-creation is on and the
// name is valid. Otherwise it returns nil. A new group reaches the state log with the next batch.
// On a slave it is Peek. See Rejection for the cause of a nil.
func (t *Table) LookupOrCreate(by account.ID, name string) *Group {
	if g := t.Find(name); g != nil {
		return g
	}
	if !t.log.Leads() || !t.AutoCreates(name) {
		return t.Peek(name)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if g := t.byName[name]; g != nil {
		return g
	}
	if !t.fits(by, defaultSize(name)) {
		return nil
	}
	g := t.insert(wire.NewSubscriptionGroupConfig(strings.Clone(name)), nil, by)
	g.origin.Store(&Origin{Created: t.now(), Automatic: true})
	t.bumpLocked()
	t.logSoonLocked(g)
	t.logger.Info("subscription group auto-created", "group", name)
	return g
}

// logSoonLocked adds a group that was created or changed without a record to the next batch.
func (t *Table) logSoonLocked(g *Group) {
	t.file.Touch()
	t.unlogged = append(t.unlogged, g.name)
	t.log.FlushSoon()
}

// Peek returns what LookupOrCreate would, but does not add a new group to the table. It is for
// requests that may still be rejected.
func (t *Table) Peek(name string) *Group {
	if g := t.Find(name); g != nil || !t.AutoCreates(name) || !t.fits(account.None, defaultSize(name)) {
		return g
	}
	g, config := &Group{name: name, bytes: []byte(name)}, wire.NewSubscriptionGroupConfig(name)
	g.config.Store(&config)
	return g
}

// Rejection returns the error for a group that LookupOrCreate has not created. That is missing,
// unless the cause is the share of by.
func (t *Table) Rejection(by account.ID, name string, missing *wire.Error) *wire.Error {
	if !t.AutoCreates(name) {
		return missing
	}
	return owners.Rejection(by, budget.Groups, missing)
}

// fits reports whether the table may grow by n bytes. If not, it warns at most once a minute.
func (t *Table) fits(by account.ID, n int64) bool {
	if t.memory.Fits(by, n) {
		return true
	}
	if minute := int64(t.now() / 60_000); t.warned.Swap(minute) != minute {
		t.logger.Warn("the table of subscription groups is full", "account", by.String(), "bytesMax", t.memory.Limit(),
			"hint", "delete unused groups or raise the memory limit")
	}
	return false
}

func defaultSize(name string) int64 { return int64(groupBytes + 2*len(name)) }

// sizeOf estimates the memory of a group or its size in the file, whichever is larger.
func sizeOf(c *wire.SubscriptionGroupConfig) int64 {
	// Escapes or indentation can make a text up to expansion times longer in the file.
	const elementBytes, expansion = 200, 6
	text := len(c.GroupRetryPolicy.CustomizedRetryPolicy) + len(c.GroupRetryPolicy.ExponentialRetryPolicy)
	for key, value := range c.Attributes {
		text += len(key) + len(value)
	}
	for _, s := range c.SubscriptionDataSet {
		text += len(s.Topic) + len(s.Expression) + len(s.ExpressionType)
	}
	return defaultSize(c.GroupName) + int64(expansion*text+elementBytes*(len(c.Attributes)+len(c.SubscriptionDataSet)))
}

func forbiddenSize(group string, topics map[string]int32) (n int64) {
	for topic := range topics {
		n += int64(forbiddenBytes + len(group) + len(topic))
	}
	return n
}

func (t *Table) bumpLocked() {
	t.version.Counter++
	t.version.Timestamp = int64(t.now())
	t.file.Touch()
}

// ReadForbidden reports whether a group is forbidden to pull from a topic.
//
// hot: 0 allocs, one read lock.
func (t *Table) ReadForbidden(group []byte, topic string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.forbidden[string(group)][topic]&readForbiddenBit != 0
}

// Count returns how many groups there are.
func (t *Table) Count() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.byName)
}

// Snapshot returns all groups, sorted by name, with the data version and the forbidden table (which
// must not be changed).
func (t *Table) Snapshot() ([]*Group, wire.DataVersion, map[string]map[string]int32) {
	t.mu.RLock()
	groups := slices.Collect(maps.Values(t.byName))
	version, forbidden := t.version, maps.Clone(t.forbidden)
	t.mu.RUnlock()
	slices.SortFunc(groups, func(a, b *Group) int { return strings.Compare(a.name, b.name) })
	return groups, version, forbidden
}

// Page returns the groups [from, from+count) in name order, their forbidden entries and the total
// number of groups. A count of 0 or less means all; see owners.Page.
func (t *Table) Page(
	from, count int,
) (page []wire.SubscriptionGroupConfig, forbidden map[string]map[string]int32, total int, version wire.DataVersion) {
	groups, version, all := t.Snapshot()
	total = len(groups)
	groups = owners.Page(groups, from, min(count, pageMax), func(g *Group) (account.ID, int64) {
		return g.Owner(), sizeOf(g.Config()) - groupBytes + groupTextBytes + forbiddenSize(g.name, all[g.name])
	})
	if count <= 0 && len(groups) < total {
		t.logger.Warn("the list of groups exceeds a frame; leaving out some of the largest accounts", "leftOut", total-len(groups))
	}
	forbidden = make(map[string]map[string]int32)
	for _, g := range groups {
		page = append(page, *g.Config())
		if bits := all[g.name]; bits != nil {
			forbidden[g.name] = bits
		}
	}
	return page, forbidden, total, version
}

// Save writes subscriptionGroup.json if something changed since the last write. It does file I/O.
func (t *Table) Save() error { return t.file.Save(t.encode) }

func (t *Table) encode() []byte {
	groups, version, forbidden := t.Snapshot()
	l := fileLayout{DataVersion: &version, ForbiddenTable: forbidden, SubscriptionGroupTable: make(map[string]json.RawMessage, len(groups))}
	for _, g := range groups {
		l.SubscriptionGroupTable[g.name] = encodeGroup(g.Config(), g.extra, g.Owner(), g.Origin())
	}
	t.mu.RLock()
	rest := t.rest
	t.mu.RUnlock()
	return statefile.AppendPretty(nil, statefile.Merge(l, rest))
}

// DataVersion returns the version of the table.
func (t *Table) DataVersion() wire.DataVersion {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.version
}
