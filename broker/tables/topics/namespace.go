package topics

import (
	"context"
	"fmt"
	"time"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/attribute"
	"peregrine/broker/tables/names"
	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// A client's namespace is no part of the names that it sends, so the topic "orders" of two
// namespaces is one topic. Their clients would get each other's messages. So a topic belongs to the
// first namespace that uses it, and the other namespaces are refused. The claim is an attribute of
// the topic, so that it survives a restart and an administrator can change it.

// claimPause is the time between two attempts to store the claim on a topic.
const claimPause = time.Second

// CheckNamespace returns an error if a topic, which may be nil, belongs to another namespace. A
// client without a namespace, such as an administrator's tool, passes and claims nothing. It may
// run on an event loop.
//
// hot: 0 allocs once the topic belongs to the namespace.
func (t *Table) CheckNamespace(topic *Topic, namespace []byte) *wire.Error {
	if len(namespace) == 0 || topic == nil {
		return nil
	}
	owner := topic.Config().Attributes[attribute.Namespace]
	if owner == "" && t.IsShared(topic.name) {
		owner = t.claim(topic, string(namespace))
	}
	if owner == "" || owner == string(namespace) {
		return nil
	}
	return wire.NewError(wire.ResponseNoPermission, fmt.Sprintf("topic %s belongs to the namespace %s, and cannot be shared with %s; "+
		`use another topic name, or move the topic with "peregrine topic update %[1]s --attribute namespace=%[3]s"`,
		topic.name, names.Quote(owner), names.Quote(string(namespace))))
}

// claim returns the namespace that has asked first for a topic without the attribute. Storing the
// attribute may wait for the controllers, so that happens in the background. If it fails, a later
// request tries again.
func (t *Table) claim(topic *Topic, namespace string) (owner string) {
	if topic.claimant.CompareAndSwap(nil, &namespace) {
		t.claims.Go(func(ctx context.Context) {
			_ = t.log.ChangeShared(account.None, statelog.Topics, []string{topic.name}, t.planClaim(topic, namespace))
			loop.Sleep(ctx, claimPause)
			topic.claimant.Store(nil)
		})
	}
	if first := topic.claimant.Load(); first != nil {
		return *first
	}
	return topic.Config().Attributes[attribute.Namespace]
}

// AwaitClaims returns when the claims that are being stored have succeeded or failed, so that none
// of them writes to a closed log. Call it after the last request has ended.
func (t *Table) AwaitClaims() { t.claims.Stop() }

func (t *Table) planClaim(topic *Topic, namespace string) statelog.Plan {
	return t.planned(account.None, func() ([]wire.TopicConfig, *wire.Error) {
		config := *topic.Config()
		if t.Find(topic.name) != topic || config.Attributes[attribute.Namespace] != "" {
			return nil, nil
		}
		config.Attributes = map[string]string{"+" + attribute.Namespace: namespace}
		t.logger.Info("a namespace claims a topic", "topic", topic.name, "namespace", names.Quote(namespace))
		return t.merged(account.None, []wire.TopicConfig{config})
	})
}
