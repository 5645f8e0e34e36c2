package broker

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/longpoll"
	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// tables are the broker's metadata. The first ones are kept in the state log; the others start
// empty.
type tables struct {
	state   *statelog.Log
	topics  *topics.Table
	usage   *owners.Usage // nil unless tenants are isolated
	groups  *groups.Table
	offsets *offsets.Table
	access  *acl.Table // nil without access control
	quotas  *quota.Table
	locks   *locks.Table

	accessChanged loop.Signal
	writes        *quota.Writes

	clients *clients.Registry
	pulled  *offsets.Positions
	polls   *longpoll.Table
	stats   *stats.Table
}

func (b *Broker) openTables(registrar topics.Registrar) (err error) {
	cfg := b.cfg
	b.writes = &quota.Writes{Store: b.store}
	b.state, err = statelog.Open(statelog.Options{FS: b.fs, Dir: b.configDir(), Logger: b.logger, Charge: b.writes.ChargeChange})
	if err != nil {
		return err
	}
	b.topics, err = topics.Open(topics.Options{
		FS: b.fs, Path: b.statePath("topics.json"), Queues: topicQueues{b.store, b}, Registrar: registrar, Logger: b.logger,
		Now: b.store.Now, Log: b.state, Settings: topicSettings(cfg), Kinds: kinds{b}, Ledgers: b.ledgers,
	})
	if err != nil {
		return err
	}
	b.groups, err = groups.Open(groups.Options{
		FS: b.fs, Path: b.statePath("subscriptionGroup.json"), Log: b.state, Logger: b.logger, Now: b.store.Now,
		AutoCreate: cfg.AutoCreateSubscriptionGroup, AutoCreateSystem: cfg.EnableCreateSysGroup, Light: cfg.EnableLmq,
		Ledgers: b.ledgers,
	})
	if err != nil {
		return err
	}
	if cfg.IsolatesTenants() {
		b.writes.Disk = quota.NewDisk(b.store, func(id account.ID) bool { return b.access.IsSuper(id) })
	}
	b.offsets, err = offsets.Open(offsets.Options{
		FS: b.fs, Path: b.statePath("consumerOffset.json"), Log: b.state, Logger: b.logger, Now: b.store.Now,
		VersionStep: cfg.ConsumerOffsetUpdateVersionStep, Light: cfg.EnableLmq, Ledgers: b.ledgers,
		SlaveCommits: cfg.StartsAsSlave() && !cfg.EnableControllerMode, Writes: b.writes,
	})
	if err != nil {
		return err
	}
	b.accessChanged = loop.NewSignal()
	b.access, err = acl.Open(acl.Options{
		Config: cfg, FS: b.fs, Dir: b.configDir(), Log: b.state, Logger: b.logger, Changed: b.accessChanged.Notify,
		Peers: b.peers, Now: b.store.Now,
	})
	if err != nil {
		return err
	}
	b.quotas, err = quota.Open(b.state, statefile.New(b.fs, b.statePath("quotas.json"), b.logger), b.store.IntN)
	if err != nil {
		return err
	}
	b.writes.Quotas = b.quotas
	b.locks = locks.New(locks.Options{ReleaseOnClose: cfg.ReleaseLocksOnClose, LiveTime: message.Millis(cfg.LockTTL), Ledgers: b.ledgers})
	err = b.locks.Replicate(b.state, statefile.New(b.fs, b.statePath("queueLocks.json"), b.logger), cfg.EnableControllerMode)
	if err != nil {
		return err
	}
	if cfg.IsolatesTenants() {
		b.usage, err = owners.OpenUsage(b.state, statefile.New(b.fs, b.statePath("usage.json"), b.logger), b.store.Now)
		if err != nil {
			return err
		}
	}

	b.stats = stats.New(b.store.Now(), b.ledgers)
	b.polls = longpoll.New()
	b.pulled = offsets.NewPositions(b.ledgers.Open(budget.PullPositions))
	b.stats.Share(b.ownerOfStats)
	b.clients = clients.NewRegistry(clients.Options{
		Logger: b.logger, RealTime: cfg.RealTimeNotifyConsumerChange, ExpiredAfter: message.Millis(cfg.ChannelExpiredTimeout),
		Notify: b.notifiesConsumers, Ledgers: b.ledgers, SavedFilters: b.savedFilters,
		Resubscribed: func(topic string) { b.fetch.WakeTopic(topic) },
	})
	return nil
}

// notifiesConsumers reports whether the members of a group are told when one joins or leaves.
func (b *Broker) notifiesConsumers(group string) bool {
	g := b.groups.Find(group)
	return b.live.Get().NotifyConsumerIdsChangedEnable && g != nil && g.Config().NotifyConsumerIDsChangedEnable
}

// OwnerOf returns the account that what is derived from a group and a topic counts for. Either name
// may be empty.
func (t *tables) OwnerOf(group, topic string) account.ID {
	return cmp.Or(t.pulled.OwnerOf(group, topic), t.offsets.OwnerOf(group, topic), t.groups.Find(group).Owner(),
		t.topics.Find(topic).Owner())
}

func (t *tables) ownerOfStats(key string) account.ID {
	topic, group, _ := strings.Cut(key, "@")
	return t.OwnerOf(group, topic)
}

func (t *tables) hasTopic(name string) bool { return t.topics.Find(name) != nil }

// readQueues returns the number of readable queues of a topic, or 0 if it does not exist.
func (t *tables) readQueues(name []byte) int32 {
	if topic := t.topics.Lookup(name); topic != nil {
		return topic.Config().ReadQueueNums
	}
	return 0
}

// topicQueues implements topics.QueueOpener.
type topicQueues struct {
	*store.Store
	b *Broker // for its engine, which is built later
}

// DeleteTopicBefore first waits until the log is dispatched up to at. The dispatch shard of the
// state log may be ahead of the shard of the topic. The deletion would then miss queues that are
// yet to be created, and those would keep the deleted messages.
func (q topicQueues) DeleteTopicBefore(topic string, at message.PhyOffset) error {
	if err := q.b.engine.WaitDispatched(at, time.Now().Add(deletionWait)); err != nil {
		return fmt.Errorf("deleting topic %s: %w", topic, err)
	}
	return q.Store.DeleteTopicBefore(topic, at)
}

// reviewActivity notes which groups are active, and so are owed the messages of their topics.
func (b *Broker) reviewActivity() {
	if !b.state.Leads() {
		// A slave has the master's word in the log, and must not count its own few clients.
		b.offsets.ReviewActivity(func(string, string) bool { return false })
		return
	}
	// A lite group has its offsets in lite topics. Give it an empty place in their parent, which
	// carries its time of activity for the lite topics that it has not read yet.
	all, _, _ := b.groups.Snapshot()
	for _, g := range all {
		if parent := b.topics.Find(g.LiteParent()); parent != nil {
			b.offsets.LeaveUndecided(g.Owner(), g, parent, 0)
		}
	}
	b.offsets.ReviewActivity(b.progress.HasMember)
	b.progress.SaveFilters()
}

// absentGroupsDivisor gives the part of the ledger of state above which statistics and pull
// positions are kept only for groups with members.
const absentGroupsDivisor = 16

// forgetAbsentGroups keeps what only describes a group's consumption from crowding out what must
// stay. An application that generates a group name at each start leaves thousands of groups behind,
// whose statistics would take as much memory as their offsets.
func (b *Broker) forgetAbsentGroups() {
	bytesMax := b.ledgers.Memory().State / absentGroupsDivisor
	isAbsent := func(group string) bool { return b.clients.LookupGroup([]byte(group)) == nil }
	if b.stats.Bytes() > bytesMax {
		b.stats.Remove(func(_ stats.Kind, key string) bool {
			_, group, isOfGroup := strings.Cut(key, "@")
			return isOfGroup && isAbsent(group)
		})
	}
	if b.pulled.Bytes() <= bytesMax {
		return
	}
	members := map[string]bool{}
	for _, name := range b.pulled.Groups() {
		group, isMember := offsets.GroupOfName(name)
		if isMember && !members[group] {
			members[group] = true
			for _, c := range b.clients.Consumers(group) {
				members[string(offsets.AppendMemberName(nil, group, uint64(c.Conn)))] = true
			}
		}
		if isAbsent(group) || (isMember && !members[name]) {
			b.pulled.RemoveGroup(name)
		}
	}
}

// savedFilters may be called only once the broker is open, since b.progress is made last.
func (b *Broker) savedFilters(group, topic string) []*filter.Matcher {
	return b.progress.SavedFilters(group, topic)
}
