// Package acl authenticates and authorizes the requests of every front end. It follows the auth
// module of Apache RocketMQ 5.5.0 (ACL 2.0), and translates plain_acl.yml (ACL 1.0) into the same
// users and policies.
//
//	acl.go       the table: an immutable set of users behind an atomic pointer, and its file
//	policy.go    users, actions, resources and the decision
//	rule.go      what a kind of request needs
//	call.go      one request: authorization and the audit log
//	signature.go authentication for Remoting, gRPC and HTTP
//	admin.go     changes to users and policies
//	plain.go     plain_acl.yml; address.go has its address patterns
//
// A front end finds the Rule of a request, and gets a Call from it by presenting the request's
// signature. Call.Authorize then decides on each resource that the request names.
//
// A nil *Table means that access control is off. Requests take no lock; only changes do.
package acl

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// Options are the dependencies of a Table.
type Options struct {
	Config *config.Config
	FS     sysio.FS
	// Dir is the existing directory of acl.json. If it is empty, users come only from the
	// configuration and plain_acl.yml.
	Dir    string
	Logger *slog.Logger
}

// Table holds the users and their policies. It is safe for concurrent use.
type Table struct {
	cfg     *config.Config
	fs      sysio.FS
	path    string // of acl.json; empty if there is none
	logger  *slog.Logger
	cluster []byte
	rules   map[wire.RequestCode]*Rule
	other   *Rule // for codes without a row

	// Callers without a signature: on a whitelisted request, and from a whitelisted address.
	anonymous, trusted *User

	users atomic.Pointer[userSet]   // those of ACL 2.0
	plain atomic.Pointer[plainACLs] // never nil; empty without aclEnable

	mu    sync.Mutex // serializes changes; held during file I/O
	saved []byte     // the content of acl.json

	// Checksums of the files of ACL 1.0 as last applied and as last read, for their watcher.
	plainSum, plainSeen [sha256.Size]byte

	watcher *loop.Group // of plain_acl.yml

	unauthenticated, denied, changes, reloadsFailed atomic.Uint64
}

// userSet maps names to users. It is not modified once it is published.
type userSet map[string]*User

// State is all users and policies of ACL 2.0, sorted by name. It is also the content of acl.json.
type State struct {
	Users []wire.UserInfo `json:"users"`
	ACLs  []wire.ACLInfo  `json:"acls"`
}

// Open reads the users, or returns nil if the configuration asks for no access control. It fails if
// a file is invalid. It writes nothing before Start.
func Open(o Options) (*Table, error) {
	cfg := o.Config
	if !cfg.Authenticates() {
		return nil, nil
	}
	t := &Table{cfg: cfg, fs: o.FS, logger: o.Logger, cluster: []byte(cfg.BrokerClusterName),
		watcher:   loop.NewGroup(context.Background()),
		anonymous: &User{unrestricted: !cfg.AuthorizationEnabled && !cfg.AclEnable}, trusted: &User{unrestricted: true}}
	t.buildRules()
	users := userSet{}
	if cfg.AuthenticationEnabled && o.Dir != "" {
		t.path = filepath.Join(o.Dir, "acl.json")
		var err error
		if users, err = t.load(); err != nil {
			return nil, fmt.Errorf("%s: %w; correct the file, or delete it to lose all users and policies", t.path, err)
		}
	}
	if err := t.addConfigured(users); err != nil {
		return nil, err
	}
	t.plain.Store(&plainACLs{})
	if cfg.AclEnable || cfg.MigrateAuthFromV1Enabled {
		if err := t.openPlain(users); err != nil {
			return nil, err
		}
	}
	t.users.Store(&users)
	if t.Stats().Users == 0 {
		t.logger.Warn("there are no users, so every request will be denied", "hint", "set initAuthenticationUser")
	}
	return t, nil
}

// load reads acl.json. The file has no backup, since an older state may have revoked users.
func (t *Table) load() (_ userSet, err error) {
	t.saved, err = sysio.ReadFile(t.fs, t.path)
	if errors.Is(err, fs.ErrNotExist) {
		return userSet{}, nil
	} else if err != nil {
		return nil, err
	}
	var state *State
	decoder := json.NewDecoder(bytes.NewReader(t.saved))
	decoder.DisallowUnknownFields() // a misspelled sourceIps would lift a restriction
	if err := decoder.Decode(&state); err != nil {
		return nil, err
	}
	if state == nil || len(bytes.TrimSpace(t.saved[decoder.InputOffset():])) > 0 {
		return nil, errors.New("expected one JSON object")
	}
	return t.compile(*state)
}

// addConfigured adds the Super users of broker.conf whose names are new.
func (t *Table) addConfigured(users userSet) error {
	for _, credentials := range []func() (string, string){t.cfg.InitUser, t.cfg.InnerCredentials} {
		name, password := credentials()
		if old := users[name]; old != nil && old.info.Password != password {
			t.logger.Warn("the user exists and keeps its password, which differs from that in broker.conf", "user", name)
		} else if old == nil && name != "" {
			u, err := t.newUser(wire.UserInfo{Username: name, Password: password, UserType: wire.UserSuper}, nil)
			if err != nil {
				return fmt.Errorf("user %q in broker.conf: %w", name, err)
			}
			users[name] = u
		}
	}
	return nil
}

// Start saves the users that Open has added and starts to watch plain_acl.yml. t may be nil.
func (t *Table) Start() error {
	if t == nil {
		return nil
	}
	if err := t.change(func(userSet) *wire.Error { return nil }); err != nil {
		return err
	}
	if t.cfg.AclEnable {
		t.watcher.Go(func(ctx context.Context) {
			for loop.Sleep(ctx, plainPollInterval) {
				t.reloadPlain()
			}
		})
	}
	return nil
}

// Stop stops watching plain_acl.yml. t may be nil.
func (t *Table) Stop() {
	if t != nil {
		t.watcher.Stop()
	}
}

// Manages reports whether users and policies can be read and changed, which takes ACL 2.0. t may be
// nil.
func (t *Table) Manages() bool { return t != nil && t.path != "" }

// Export returns the users of ACL 2.0, with their passwords. The policies must not be modified.
func (t *Table) Export() State { return t.users.Load().state() }

// Replace atomically and durably replaces all users and policies of ACL 2.0, as a slave does with
// its master's. It writes nothing if they are the same, and changes nothing on error.
func (t *Table) Replace(state State) error {
	next, err := t.compile(state)
	if err != nil {
		return err
	}
	differs := false
	if err := t.change(func(users userSet) *wire.Error {
		differs = !reflect.DeepEqual(users.state(), next.state())
		clear(users)
		maps.Copy(users, next)
		return nil
	}); err != nil {
		return err
	}
	if differs {
		t.changes.Add(1)
		t.logger.Info(AuditMessage, "request", "replace", "what", "all users and policies", "users", len(next))
	}
	return nil
}

func (t *Table) compile(state State) (userSet, error) {
	policies := map[string][]wire.PolicyInfo{}
	for _, a := range state.ACLs {
		name, _ := userOf(a.Subject)
		policies[name] = append(policies[name], a.Policies...)
	}
	users := userSet{}
	for _, info := range state.Users {
		u, err := t.newUser(info, policies[info.Username])
		if err != nil {
			return nil, fmt.Errorf("user %s: %w", quote(info.Username), err)
		}
		if users[info.Username] != nil {
			return nil, fmt.Errorf("user %s is listed twice", quote(info.Username))
		}
		users[info.Username] = u
	}
	// The policies of an unknown user are dropped: a master's two lists are not read atomically.
	return users, nil
}

func (users userSet) state() State {
	state := State{Users: []wire.UserInfo{}, ACLs: []wire.ACLInfo{}}
	for _, name := range slices.Sorted(maps.Keys(users)) {
		u := users[name]
		state.Users = append(state.Users, u.info)
		if len(u.policies) > 0 {
			state.ACLs = append(state.ACLs, u.acl())
		}
	}
	return state
}

// change lets edit modify a copy of the users, and makes the result durable and then effective.
func (t *Table) change(edit func(userSet) *wire.Error) *wire.Error {
	t.mu.Lock()
	defer t.mu.Unlock()
	users := maps.Clone(*t.users.Load())
	if err := edit(users); err != nil {
		return err
	}
	data, _ := json.MarshalIndent(users.state(), "", "\t") // it has only strings
	if len(data) > stateBytesMax && len(data) > len(t.saved) {
		return refuse("users and policies would take more than %d bytes; replace lists of names by prefixes", stateBytesMax)
	}
	if t.path != "" && !bytes.Equal(data, t.saved) {
		t.saved = nil // after a failure the file may have either content
		if err := t.write(data); err != nil {
			t.logger.Error("saving users and policies failed", "err", err)
			return wire.NewError(wire.ResponseSystemError, "saving users and policies failed: "+err.Error())
		}
		t.saved = data
	}
	t.users.Store(&users)
	return nil
}

// write replaces acl.json with a file that only its owner can read.
func (t *Table) write(data []byte) error {
	return sysio.Replace(t.fs, t.path, 0o600, func(f sysio.File) error {
		_, err := f.WriteAt(data, 0)
		return err
	})
}

// find returns the user with a name, or nil. ACL 2.0 takes precedence over plain_acl.yml.
//
// hot: 0 allocs.
func (t *Table) find(name []byte) *User {
	if u := (*t.users.Load())[string(name)]; u != nil {
		return u
	}
	return t.plain.Load().users[string(name)]
}

// Stats holds a gauge and totals since the start.
type Stats struct {
	Users           int    `metric:"acl_users" help:"users and accounts of the access control"`
	Unauthenticated uint64 `metric:"acl_unauthenticated_total" help:"requests rejected for missing or wrong credentials"`
	Denied          uint64 `metric:"acl_denied_total" help:"requests that a user's policies do not allow"`
	Changes         uint64 `metric:"acl_audited_total" help:"changes written to the audit log"`
	ReloadsFailed   uint64 `metric:"acl_reloads_failed_total" help:"changes of plain_acl.yml that were invalid and ignored"`
}

// Stats returns a snapshot. t may be nil.
func (t *Table) Stats() Stats {
	if t == nil {
		return Stats{}
	}
	return Stats{Users: len(*t.users.Load()) + len(t.plain.Load().users), Unauthenticated: t.unauthenticated.Load(),
		Denied: t.denied.Load(), Changes: t.changes.Load(), ReloadsFailed: t.reloadsFailed.Load()}
}
