package clients

import (
	"cmp"
	"slices"

	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/wire"
)

// Admission is what a client of any protocol passes before Registry.Heartbeat
// (ClientManageProcessor.heartBeat). It is safe for concurrent use.
type Admission struct {
	Registry *Registry
	Groups   *groups.Table
	Topics   *topics.Table
	Writes   *quota.Writes
	IsMaster func() bool
}

// Admit checks the limits of a registration, and creates the missing groups and retry topics of its
// consumers. mqadmin and the dashboard find a group's brokers by the route of that topic, so it is
// also made for consumers that never read it. Admit may block.
//
// After a rejection nothing was created, and b must not be registered. Otherwise b keeps the
// consumers whose group exists; one can work without its retry topic. overShare is set if the share
// or the quota of by has kept a group or a topic from being created.
func (a Admission) Admit(by account.ID, b *Heartbeat) (overShare, rejection *wire.Error) {
	if err := a.Registry.Check(b); err != nil {
		return nil, wire.NewError(wire.ResponseSystemError, "the heartbeat is too large: "+err.Error())
	}
	if rejection := a.Registry.CheckShare(by, b); rejection != nil {
		return nil, rejection
	}
	if overQuota := a.Writes.AdmitChange(by); overQuota != nil {
		return a.admitExisting(b, overQuota), nil
	}
	var admitted []wire.ConsumerData
	var retryTopics []topics.Required
	for _, c := range b.Consumers {
		group := a.Groups.LookupOrCreate(by, c.GroupName)
		if group == nil {
			overShare = cmp.Or(overShare, a.Groups.Rejection(by, c.GroupName, nil))
			continue
		}
		admitted = append(admitted, c)
		isFIFO := slices.ContainsFunc(c.SubscriptionDataSet, func(d wire.SubscriptionData) bool { return a.Topics.IsFIFO(d.Topic) })
		if len(c.SubscriptionDataSet) > 0 {
			a.Groups.NoteSubscription(group, isFIFO)
		}
		if queues := group.Config().RetryQueueNums; queues > 0 {
			retryTopics = append(retryTopics, a.retryTopic(&c, queues, b.WithoutSub))
		}
	}
	b.Consumers = admitted

	// Do not wait until the new groups and topics are replicated. If a failover undoes them, the
	// next heartbeat creates them again.
	if a.IsMaster() {
		if err := a.Topics.Ensure(by, retryTopics); err != nil && err.Code == wire.ResponseSystemBusy {
			overShare = cmp.Or(overShare, err)
		}
	}
	return overShare, nil
}

// admitExisting is Admit for a user who may write no state record now. Its consumers must not drop
// out of their groups for that. It returns overQuota if a group is missing.
func (a Admission) admitExisting(b *Heartbeat, overQuota *wire.Error) *wire.Error {
	isMissing := func(c wire.ConsumerData) bool { return a.Groups.Find(c.GroupName) == nil }
	if !slices.ContainsFunc(b.Consumers, isMissing) {
		return nil
	}
	b.Consumers = slices.DeleteFunc(slices.Clone(b.Consumers), isMissing)
	return overQuota
}

// retryTopic describes the retry topic of c, which is ordered if a subscribed topic is.
func (a Admission) retryTopic(c *wire.ConsumerData, queues int32, withoutSub bool) topics.Required {
	name := wire.RetryPrefix + c.GroupName
	isOrdered := func(d wire.SubscriptionData) bool { return d.Topic != name && a.Topics.IsOrder(d.Topic) }
	order := slices.ContainsFunc(c.SubscriptionDataSet, isOrdered) || (withoutSub && a.Topics.IsOrder(name))
	return topics.Required{Name: name, QueueNums: queues, Order: order, UnitMode: c.UnitMode}
}
