// Package acl authenticates and authorizes the requests of every front end. It follows the auth
// module of Apache RocketMQ 5.5.0 (ACL 2.0), and translates plain_acl.yml (ACL 1.0) into the same
// users and policies.
//
//	acl.go       the table: the users, each of which is immutable, and their file
//	policy.go    users, actions, resources and the decision
//	rule.go      what a kind of request needs
//	call.go      one request: authorization and the audit log
//	signature.go authentication for Remoting, gRPC and HTTP
//	binding.go   signatures that are valid only once; date.go bounds the age of those of gRPC
//	guessing.go  the limit on wrong passwords
//	admin.go     changes to users and policies; records.go puts them in the state log
//	seal.go      keeps passwords out of the log and the tier
//	plain.go     plain_acl.yml; address.go has its address patterns
//	secured.go   keeps a store that has needed a password from starting without access control
//
// A front end finds the Rule of a request, and gets a Call from it by presenting the request's
// signature. Call.Authorize then decides on each resource that the request names.
//
// A nil *Table means that access control is off. A request takes only a read lock.
package acl

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// Options are the dependencies of a Table.
type Options struct {
	Config *config.Config
	FS     sysio.FS
	// Dir is the existing directory of acl.json. If it is empty, users come only from the
	// configuration and plain_acl.yml.
	Dir    string
	Log    *statelog.Log // required with Dir
	Logger *slog.Logger
	// Changed, if set, is called when users or policies have changed. It must not block.
	Changed func()

	Peers *tlsconfig.Peers      // optional
	Now   func() message.Millis // the wall clock
}

// Table holds the users and their policies. It is safe for concurrent use.
type Table struct {
	cfg     *config.Config
	fs      sysio.FS
	log     *statelog.Log
	file    *statefile.File // acl.json; nil if there is none
	logger  *slog.Logger
	changed func() // may be nil
	cluster []byte
	rules   map[wire.RequestCode]*Rule
	other   *Rule // for codes without a row

	// Callers without a signature: on a whitelisted request, and from a whitelisted address.
	anonymous, trusted *User

	node     *User // see Node
	peers    *tlsconfig.Peers
	reserved string // the inner user's name, unless clients may sign as that user
	now      func() message.Millis

	usersMu sync.RWMutex // guards users; leaf. Changing users requires mu too.
	users   userSet      // the users of ACL 2.0
	// plain has the accounts of plain_acl.yml. It is never nil, and empty without aclEnable.
	plain atomic.Pointer[plainACLs]

	outdated   atomic.Bool                     // see SetOutdated
	superseded atomic.Pointer[map[*User]*User] // see Supersede; nil if there are none

	seed   userSet // the users that the configuration and the migration name; immutable after Open
	key    []byte  // seals the passwords in the state log; immutable after Open
	backup tierCopy

	mu      sync.Mutex // guards the fields below, and serializes changes of users
	revoked []string   // see AddConfigured
	// usersBytes is the sum of User.fileBytes over users.
	usersBytes int
	planned    plannedUser

	// Checksums of the files of ACL 1.0 as last applied and as last read, for their watcher.
	plainSum, plainSeen [sha256.Size]byte

	failures failures

	watcher *loop.Group // of plain_acl.yml

	unauthenticated, denied, changes, reloadsFailed atomic.Uint64
}

// userSet maps names to users.
type userSet map[string]*User

// State is all users and policies of ACL 2.0, sorted by name.
type State struct {
	Users []wire.UserInfo `json:"users"`
	ACLs  []wire.ACLInfo  `json:"acls"`
}

// fileLayout is the content of acl.json.
type fileLayout struct {
	State
	Key     []byte   `json:"key,omitempty"`
	Revoked []string `json:"revoked,omitempty"`
}

// Open reads the users, or returns nil if the configuration asks for no access control. It fails if
// a file is invalid. It writes acl.json only after a restore.
func Open(o Options) (*Table, error) {
	cfg := o.Config
	if !cfg.Authenticates() {
		return nil, nil
	}
	t := &Table{cfg: cfg, fs: o.FS, logger: o.Logger, changed: o.Changed, cluster: []byte(cfg.BrokerClusterName),
		watcher:   loop.NewGroup(context.Background()),
		anonymous: &User{unrestricted: !cfg.AuthorizationEnabled && !cfg.AclEnable}, trusted: &User{unrestricted: true}}
	t.buildRules()
	t.now = o.Now
	t.admitNodes(o.Peers)
	t.users = userSet{}
	if cfg.AuthenticationEnabled && o.Dir != "" {
		if err := t.load(o); err != nil {
			return nil, err
		}
	}
	t.seed = userSet{}
	if err := t.addConfigured(t.seed); err != nil {
		return nil, err
	}
	t.plain.Store(&plainACLs{})
	if cfg.AclEnable || cfg.MigrateAuthFromV1Enabled {
		if err := t.openPlain(t.seed); err != nil {
			return nil, err
		}
	}
	if cfg.AclEnable && o.Dir != "" {
		// The marker only guards a later start, so a full disk must not stop this start.
		if err := markPlain(o.FS, o.Dir); err != nil {
			t.logger.Warn("cannot record in the store that it needs a password; the next start tries again", "err", err)
		}
	}

	// Add the configured users directly only if there is no acl.json, or if it has not come from
	// the state log. Otherwise they must be added as records of the log, so that all replicas
	// agree; see AddConfigured.
	if t.file == nil || t.file.Origin() == statefile.Foreign {
		for _, name := range t.missingFromSeed() {
			t.setUser(name, t.seed[name])
		}
	}
	if t.Stats().Users+len(t.seed) == 0 {
		t.logger.Warn("there are no users, so every request will be denied", "hint", "set initAuthenticationUser")
	}
	return t, nil
}

// load reads acl.json, or after a restore its copy for the tier, and registers the table.
func (t *Table) load(o Options) error {
	path := filepath.Join(o.Dir, "acl.json")
	t.backup = tierCopy{fs: o.FS, path: filepath.Join(o.Dir, TierFile), cfg: o.Config}
	if err := t.backup.restore(path); err != nil {
		return err
	}
	t.log = o.Log
	t.file = statefile.NewPrivate(o.FS, path, o.Logger)
	if _, err := t.file.Load(t.parse); err != nil {
		return fmt.Errorf("%s: %w; correct the file, or delete it and any %s to lose all users and policies", path, err, TierFile)
	}
	if t.key == nil {
		t.key = newKey()
	}
	t.file.Touch()
	o.Log.Register(statelog.Users, statelog.Table{Apply: t.apply, File: t.file, Save: t.save})
	return nil
}

func (t *Table) parse(data []byte) error {
	var content *fileLayout
	decoder := json.NewDecoder(bytes.NewReader(data))
	// Reject unknown fields. If a misspelled sourceIps were ignored, the policy would apply to
	// every address.
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&content); err != nil {
		return err
	}
	if content == nil || len(bytes.TrimSpace(data[decoder.InputOffset():])) > 0 {
		return errors.New("the file of users and policies must hold exactly one JSON object")
	}
	if content.Key != nil && len(content.Key) != keyBytes {
		return errors.New("the key that encrypts the passwords has the wrong length")
	}
	users, err := t.compile(content.State)
	if err != nil {
		return err
	}
	t.setUsers(users)
	t.key = content.Key
	t.revoked = content.Revoked
	return nil
}

// save writes acl.json if it is out of date.
func (t *Table) save() error {
	err := t.file.Save(func() []byte {
		t.mu.Lock()
		defer t.mu.Unlock()
		// This cannot fail, because the content has only strings.
		data, _ := json.MarshalIndent(fileLayout{t.Export(), t.key, t.revoked}, "", "\t")
		return data
	})
	if err != nil {
		return err
	}
	t.warnOfRevokedSeal()
	return t.backup.update(t.file.Path())
}

// addConfigured adds the Super users of broker.conf.
func (t *Table) addConfigured(users userSet) error {
	for _, credentials := range []func() (string, string){t.cfg.InitUser, t.cfg.InnerCredentials} {
		name, password := credentials()
		if old := cmp.Or(t.user(name), users[name]); old != nil && old.info.Password != password {
			t.logger.Warn("the user exists and keeps its password, which differs from that in broker.conf", "user", name)
		}
		if users[name] == nil && name != "" {
			u, err := t.newUser(wire.UserInfo{Username: name, Password: password, UserType: wire.UserSuper}, nil)
			if err != nil {
				return fmt.Errorf("user %q in broker.conf: %w", name, err)
			}
			t.warnIfWeak(name, password)
			users[name] = u
		}
	}
	return nil
}

// Start starts to watch plain_acl.yml. t may be nil.
func (t *Table) Start() {
	if t != nil && t.cfg.AclEnable {
		t.watcher.Go(func(ctx context.Context) {
			for loop.Sleep(ctx, plainPollInterval) {
				t.reloadPlain()
			}
		})
	}
}

// Stop stops watching plain_acl.yml. t may be nil.
func (t *Table) Stop() {
	if t != nil {
		t.watcher.Stop()
	}
}

// Manages reports whether users and policies can be read and changed, which takes ACL 2.0. t may be
// nil.
func (t *Table) Manages() bool { return t != nil && t.file != nil }

// Password returns the present password of a user of ACL 2.0. t may be nil.
func (t *Table) Password(name string) (password string, ok bool) {
	if t == nil {
		return "", false
	}
	if u := t.user(name); u != nil {
		return u.info.Password, true
	}
	return "", false
}

// SetOutdated makes the table admit, of the users of ACL 2.0, only the Super users, who must be
// able to repair the node. t may be nil.
func (t *Table) SetOutdated(isOutdated bool) {
	if t != nil && t.outdated.Swap(isOutdated) != isOutdated {
		t.announceChange()
	}
}

// IsSuper reports whether an account is that of a Super user.
func (t *Table) IsSuper(id account.ID) bool {
	u := t.find([]byte(id.Username()))
	return u != nil && u.super
}

// IsEnabled reports whether a user exists and is not disabled.
func (t *Table) IsEnabled(name string) bool {
	u := t.find([]byte(name))
	return u != nil && !u.disabled
}

// Export returns the users of ACL 2.0, with their passwords. The policies must not be modified.
func (t *Table) Export() State { return t.copyOfUsers().state() }

// Replace atomically replaces all users and policies of ACL 2.0 by those of a master that is
// polled. It changes nothing on error.
func (t *Table) Replace(state State) error {
	next, err := t.compile(state)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if reflect.DeepEqual(t.Export(), next.state()) {
		return nil
	}
	t.setUsers(next)
	t.announceChange()
	t.file.Touch()
	t.changes.Add(1)
	t.logger.Info(AuditMessage, "request", "replace", "what", "all users and policies", "users", len(next))
	return nil
}

func (t *Table) announceChange() {
	if t.changed != nil {
		t.changed()
	}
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
	// The policies of an unknown user have been dropped above, and are no error. A slave fetches
	// the users and the policies from its master in two requests, so the lists may disagree.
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

// user returns the user of ACL 2.0 with a name, or nil.
//
// hot: 0 allocs, one read lock.
func (t *Table) user(name string) *User {
	t.usersMu.RLock()
	defer t.usersMu.RUnlock()
	return t.users[name]
}

func (t *Table) copyOfUsers() userSet {
	t.usersMu.RLock()
	defer t.usersMu.RUnlock()
	return maps.Clone(t.users)
}

// setUser stores a user, or deletes it if u is nil. The caller holds mu, unless the table is not
// shared yet.
func (t *Table) setUser(name string, u *User) {
	t.usersBytes += u.fileBytes() - t.users[name].fileBytes()
	t.usersMu.Lock()
	defer t.usersMu.Unlock()
	t.users[name] = u
	if u == nil {
		delete(t.users, name)
	}
}

// setUsers is setUser for all users at once.
func (t *Table) setUsers(users userSet) {
	t.usersBytes = 0
	for _, u := range users {
		t.usersBytes += u.fileBytes()
	}
	t.usersMu.Lock()
	defer t.usersMu.Unlock()
	t.users = users
}

// find returns the user with a name, or nil. ACL 2.0 takes precedence over plain_acl.yml.
//
// hot: 0 allocs.
func (t *Table) find(name []byte) *User {
	t.usersMu.RLock()
	u := t.users[string(name)] // the method user would allocate for a long name
	t.usersMu.RUnlock()
	if u = t.inForce(u); u != nil {
		if !u.super && t.outdated.Load() {
			return nil
		}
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
	t.usersMu.RLock()
	defer t.usersMu.RUnlock()
	return Stats{Users: len(t.users) + len(t.plain.Load().users), Unauthenticated: t.unauthenticated.Load(),
		Denied: t.denied.Load(), Changes: t.changes.Load(), ReloadsFailed: t.reloadsFailed.Load()}
}
