package acl

import (
	"bytes"
	"encoding/json"
	"errors"
	"slices"

	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The key of an entry is the user's name. Its value is a userValue as JSON, or empty for a
// deletion.
type userValue struct {
	Type     string            `json:"type"`
	Status   string            `json:"status"`
	Password []byte            `json:"password"` // sealed
	Policies []wire.PolicyInfo `json:"policies,omitempty"`
}

// plannedUser is the user that change has encoded last, until that entry is applied. A user can
// have thousands of rules, and decoding and compiling them again would double the time for which a
// grant holds the state log.
type plannedUser struct {
	user  *User
	value []byte // of its entry
}

// change lets edit replace or delete the named user, and logs the result. edit gets a set that has
// only that user, which is nil if the user does not exist.
func (t *Table) change(name string, edit func(userSet) *wire.Error) *wire.Error {
	return t.log.ChangeShared(account.None, statelog.Users, []string{name}, func() ([]statelog.Entry, *wire.Error) {
		edited := userSet{name: t.user(name)}
		if rejection := edit(edited); rejection != nil {
			return nil, rejection
		}
		entries, rejection := t.entriesFor(userSet{name: edited[name]})
		if len(entries) > 0 {
			t.mu.Lock()
			defer t.mu.Unlock()
			t.planned = plannedUser{edited[name], entries[0].Value}
		}
		return entries, rejection
	})
}

func (t *Table) entryOf(u *User) statelog.Entry {
	name := u.info.Username
	value, _ := json.Marshal(userValue{u.info.UserType, u.info.UserStatus, sealPassword(t.key, name, u.info.Password), u.policies})
	return statelog.Entry{Table: statelog.Users, Key: name, Value: value}
}

// entriesFor is a part of a statelog.Plan. It returns the entries that store some users, and that
// delete the users which are nil.
func (t *Table) entriesFor(users userSet) (entries []statelog.Entry, _ *wire.Error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	growth := 0
	for name, u := range users {
		growth += u.fileBytes() - t.users[name].fileBytes()
		switch u {
		case t.users[name]:
		case nil:
			entries = append(entries, statelog.Entry{Table: statelog.Users, Key: name})
		default:
			entries = append(entries, t.entryOf(u))
		}
	}
	if growth > 0 && t.usersBytes+growth > stateBytesMax {
		return nil, refuse("users and policies would take more than %d bytes; "+
			"replace lists of topics or groups by prefixes such as orders*", stateBytesMax)
	}
	return entries, nil
}

// fileBytes returns what u adds to acl.json, within a few bytes. u may be nil. The caller
// holds Table.mu, unless the table is not shared yet.
func (u *User) fileBytes() int {
	if u == nil {
		return 0
	}
	if u.size == 0 {
		const emptyFile = "{\n\t\"users\": [],\n\t\"acls\": []\n}"
		data, _ := json.MarshalIndent(userSet{"": u}.state(), "", "\t") // cannot fail: only strings
		u.size = len(data) - len(emptyFile)
	}
	return u.size
}

// apply implements statelog.Table.
func (t *Table) apply(entries []statelog.Entry, _ message.PhyOffset) (invalid error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range entries {
		t.revoked = slices.DeleteFunc(t.revoked, func(name string) bool { return name == e.Key })
		if len(e.Value) == 0 {
			if t.seed[e.Key] != nil {
				t.revoked = append(t.revoked, e.Key)
			}
			t.setUser(e.Key, nil)
			continue
		}

		// If the entry cannot be used, u is nil and the user is deleted. It must not keep its old
		// password or policies, which the entry may have revoked.
		u, err := t.userOfEntry(e)
		if u != nil {
			u.succeed(t.users[e.Key])
		}
		t.setUser(e.Key, u)
		if err != nil {
			invalid = statelog.Invalid(e, err)
		}
	}
	t.planned = plannedUser{}
	t.announceChange()
	t.file.Touch()
	return invalid
}

// userOfEntry returns the user of an entry. If this broker lacks the key of its password, it
// returns an error and a user with a random password. The caller holds mu.
func (t *Table) userOfEntry(e statelog.Entry) (*User, error) {
	if u := t.planned.user; u != nil && u.info.Username == e.Key && bytes.Equal(t.planned.value, e.Value) {
		return new(*u), nil
	}
	var v userValue
	if err := json.Unmarshal(e.Value, &v); err != nil {
		return nil, err
	}
	password, sealed := openPassword(t.key, e.Key, v.Password)
	if sealed != nil {
		password = unknownPassword()
	}
	u, err := t.newUser(wire.UserInfo{Username: e.Key, Password: password, UserType: v.Type, UserStatus: v.Status}, v.Policies)
	return u, errors.Join(err, sealed)
}

// AddConfigured makes a new master add the users of broker.conf and of the migration whose names
// are new. t may be nil.
//
// A restart brings back such a user that was deleted, as in Apache RocketMQ. An election does not:
// in controller mode the deletion is remembered.
func (t *Table) AddConfigured() *wire.Error {
	if !t.Manages() || len(t.missingFromSeed()) == 0 {
		return nil
	}
	return t.log.Append(func() ([]statelog.Entry, *wire.Error) {
		users := userSet{}
		for _, name := range t.missingFromSeed() {
			users[name] = t.seed[name]
		}
		return t.entriesFor(users)
	})
}

func (t *Table) missingFromSeed() (missing []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name := range t.seed {
		if t.users[name] == nil && !(t.cfg.EnableControllerMode && slices.Contains(t.revoked, name)) {
			missing = append(missing, name)
		}
	}
	return missing
}
