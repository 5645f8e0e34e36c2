package acl

import (
	"bytes"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/json"
	"iter"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/wire"
)

// The methods in this file require Table.Manages. The definition of a user has its password in
// clear, so it must be sealed before it leaves the process.
type definition struct {
	User     wire.UserInfo     `json:"user"`
	Policies []wire.PolicyInfo `json:"policies,omitempty"`
}

func valueOf(u *User) []byte {
	if u == nil {
		return nil
	}
	// Sort the policies and their entries, so that equal permissions give equal values whatever the
	// order in which they were granted.
	policies := slices.Clone(u.policies)
	slices.SortFunc(policies, func(a, b wire.PolicyInfo) int { return strings.Compare(a.PolicyType, b.PolicyType) })
	for i, p := range policies {
		policies[i].Entries = slices.SortedStableFunc(slices.Values(p.Entries), func(a, b wire.PolicyEntryInfo) int {
			return strings.Compare(a.Resource, b.Resource)
		})
	}
	value, _ := json.Marshal(definition{u.info, policies}) // cannot fail: only strings
	return value
}

// SharedNames implements statelog.Definitions.
func (t *Table) SharedNames() []string { return slices.Sorted(maps.Keys(t.copyOfUsers())) }

// Definition implements statelog.Definitions.
func (t *Table) Definition(name string) statelog.Definition {
	value := valueOf(t.user(name))
	return statelog.Definition{Value: value, Implicit: value != nil && bytes.Equal(value, valueOf(t.seed[name]))}
}

// DefinitionIn implements statelog.Definitions.
func (t *Table) DefinitionIn(e statelog.Entry) statelog.Definition {
	t.mu.Lock()
	defer t.mu.Unlock()
	u, _ := t.userOfEntry(e) // nil for a deletion
	return statelog.Definition{Value: valueOf(u)}
}

// Define implements statelog.Definitions.
func (t *Table) Define(name string, d statelog.Definition) ([]statelog.Entry, error) {
	if d.Value == nil {
		return []statelog.Entry{{Table: statelog.Users, Key: name}}, nil
	}
	u, err := t.userOfValue(name, d.Value)
	if err != nil {
		return nil, err
	}
	return []statelog.Entry{t.entryOf(u)}, nil
}

func (t *Table) userOfValue(name string, value []byte) (*User, error) {
	var shared definition
	if err := json.Unmarshal(value, &shared); err != nil {
		return nil, err
	}
	shared.User.Username = name
	return t.newUser(shared.User, shared.Policies)
}

// Supersede makes requests be judged by newer definitions than the table has, until the table's own
// users change. newer has the values by name, with nil for a deleted user. It replaces the effect
// of earlier calls, and of Restrict.
func (t *Table) Supersede(newer map[string][]byte) {
	superseded := map[*User]*User{}
	for name, value := range newer {
		if u := t.user(name); u != nil && !bytes.Equal(value, valueOf(u)) {
			superseded[u], _ = t.userOfValue(name, value) // nil without a valid value
		}
	}
	if len(superseded) == 0 {
		t.superseded.Store(nil)
	} else {
		t.superseded.Store(&superseded)
	}
}

// Restrict lets the present users only read the state of the cluster, until Supersede is called.
func (t *Table) Restrict() {
	mayRead := wire.PolicyEntryInfo{Resource: "Cluster:*", Actions: []string{"Get", "List"}, Decision: "Allow"}
	superseded := map[*User]*User{}
	for _, u := range t.copyOfUsers() {
		info := u.info
		info.UserType = wire.UserNormal
		// This cannot fail, because the user and the policy are valid.
		superseded[u], _ = t.newUser(info, []wire.PolicyInfo{{Entries: []wire.PolicyEntryInfo{mayRead}}})
	}
	t.superseded.Store(&superseded)
}

// inForce returns the user by which the requests of u are judged. Both may be nil. It does not
// require Table.Manages.
//
// hot: 0 allocs.
func (t *Table) inForce(u *User) *User {
	if superseded := t.superseded.Load(); superseded != nil {
		if newer, isSuperseded := (*superseded)[u]; isSuperseded {
			return newer
		}
	}
	return u
}

// Key seals with AES-256-GCM.
type Key []byte

// NewKey returns a random key.
func NewKey() Key { return newKey() }

// Seal binds its result to a name, without which it cannot be opened.
func (k Key) Seal(name string, plain []byte) []byte { return sealPassword(k, name, string(plain)) }

// Open undoes Seal. It returns nil if the key, which may be nil, or the name is another.
func (k Key) Open(name string, sealed []byte) []byte {
	if len(k) != keyBytes {
		return nil
	}
	plain, err := openPassword(k, name, sealed)
	if err != nil {
		return nil
	}
	return []byte(plain)
}

// OpenKey is Open for a sealed key.
func (k Key) OpenKey(name string, sealed []byte) Key {
	if opened := k.Open(name, sealed); len(opened) == keyBytes {
		return opened
	}
	return nil
}

// ReplicaKey returns the key in acl.json, which the replicas of this broker name share.
func (t *Table) ReplicaKey() Key { return t.key }

// ConfiguredKeys yields the keys that a broker of another name can derive from its broker.conf, the
// preferred one first. One from a password takes about 0.1 s.
func (t *Table) ConfiguredKeys(salt string) iter.Seq[Key] {
	return func(yield func(Key) bool) {
		for _, secret := range t.peers.ClusterSecrets() {
			key, _ := hkdf.Key(sha256.New, []byte(secret), []byte(salt), "peregrine catalog", keyBytes) // the length is valid
			if !yield(key) {
				return
			}
		}
		// Nodes that have certificates of their own share no cluster secret. The passwords in
		// broker.conf are then all that they have in common.
		for _, password := range t.backup.secrets() {
			if !yield(deriveKey(password, []byte(salt))) {
				return
			}
		}
	}
}
