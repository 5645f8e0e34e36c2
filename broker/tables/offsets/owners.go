package offsets

import (
	"slices"
	"strings"

	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Each pair has its own owner, since a group may be an administrator's or be shared by users.

// Rejection returns the error for a commit that has not fit; see owners.Rejection.
func Rejection(by account.ID, full *wire.Error) *wire.Error {
	return owners.Rejection(by, budget.Offsets, full)
}

// HasRoomFor reports whether a group has an offset in a queue, or by could add one.
//
// hot: 0 allocs, one read lock and the pair's lock; for an unknown queue also the ledger's lock.
func (t *Positions) HasRoomFor(by account.ID, group, topic string, id message.QueueID) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if p := t.groups[group][topic]; p != nil {
		p.mu.Lock()
		_, known := p.search(id)
		p.mu.Unlock()
		if known {
			return true
		}
	}
	_, added := t.resize(by, group, topic, 1)
	return t.memoryOf(group, topic).Fits(by, added)
}

// Owner returns the account that the pair counts for.
func (p Pair) Owner() account.ID {
	p.offsets.mu.Lock()
	defer p.offsets.mu.Unlock()
	return p.offsets.owner
}

// OwnerOf returns the account that a pair counts for, or account.None if it does not exist.
func (t *Positions) OwnerOf(group, topic string) account.ID {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if p := t.groups[group][topic]; p != nil {
		return p.owner
	}
	return account.None
}

// Claim is for state that finds its owner through a pair after a restart. It gives the pair to by
// or, if there is none yet, reports whether by could create it.
func (t *Positions) Claim(by account.ID, group, topic string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.groups[group][topic]
	if p == nil {
		return t.memoryOf(group, topic).Fits(by, pairSize(group, topic)+queueBytes)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.owner != by {
		t.setOwner(p, by)
		t.unlogged.add(p, false)
	}
	return true
}

// resize is owners.Resize for a pair that gets further queues. The caller holds mu.
func (t *Positions) resize(by account.ID, group, topic string, queues int64) (owner account.ID, added int64) {
	if p := t.groups[group][topic]; p != nil {
		return owners.Resize(by, p.owner, p.bytes, p.bytes+queues*queueBytes)
	}
	return owners.Resize(by, account.None, 0, pairSize(group, topic)+queues*queueBytes)
}

// setOwner moves a pair to another account. The caller holds mu and p.mu.
func (t *Positions) setOwner(p *pair, owner account.ID) {
	if p.owner == owner {
		return
	}
	memory := t.memoryOf(p.group, p.topic)
	memory.Add(p.owner, -p.bytes)
	memory.Add(owner, p.bytes)
	p.owner = owner
	t.file.Touch()
}

// keysByOwner returns the sorted topic@group of each user's pairs.
func (t *Positions) keysByOwner() map[string][]string {
	keys := map[string][]string{}
	t.scan(func(p Pair) {
		if name := p.offsets.owner.Username(); name != "" {
			keys[name] = append(keys[name], p.Topic+"@"+p.Group)
		}
	})
	for _, list := range keys {
		slices.Sort(list)
	}
	return keys
}

// adoptOwners is the inverse of keysByOwner.
func (t *Positions) adoptOwners(keys map[string][]string) {
	for name, list := range keys {
		for _, key := range list {
			topic, group, _ := strings.Cut(key, "@")
			t.Claim(account.User(name), group, topic)
		}
	}
}

// measure returns the owner of p, and a bound of its size in a response unless it needs escapes.
func (p Pair) measure() (account.ID, int64) {
	const pairText, queueText = 16, 30
	p.offsets.mu.Lock()
	defer p.offsets.mu.Unlock()
	return p.offsets.owner, int64(pairText + 2*(len(p.Group)+len(p.Topic)) + queueText*len(p.offsets.offsets))
}
