package acl

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"peregrine/internal/sysio"
	"peregrine/internal/textfile"
	"peregrine/wire"
)

// plainFile is a plain_acl.yml (PlainAccessData).
type plainFile struct {
	White       []string       `yaml:"globalWhiteRemoteAddresses"`
	Accounts    []plainAccount `yaml:"accounts"`
	DataVersion yaml.Node      `yaml:"dataVersion"` // written by Apache RocketMQ; unused
}

type plainAccount struct {
	AccessKey        string   `yaml:"accessKey"`
	SecretKey        string   `yaml:"secretKey"`
	White            string   `yaml:"whiteRemoteAddress"`
	Admin            bool     `yaml:"admin"`
	DefaultTopicPerm string   `yaml:"defaultTopicPerm"`
	DefaultGroupPerm string   `yaml:"defaultGroupPerm"`
	TopicPerms       []string `yaml:"topicPerms"`
	GroupPerms       []string `yaml:"groupPerms"`
}

// plainACLs is the immutable result of reading the files of ACL 1.0.
type plainACLs struct {
	users userSet
	white addressList
}

// plainSource is the content of one file.
type plainSource struct {
	path string
	data []byte
}

// readPlain returns plain_acl.yml and the YAML files below the directory acl next to it.
func (t *Table) readPlain() (sources []plainSource, err error) {
	var paths []string
	if _, err := t.fs.Stat(t.cfg.AclFile); !errors.Is(err, fs.ErrNotExist) {
		paths = append(paths, t.cfg.AclFile)
	}
	seen := 0
	for dirs := []string{filepath.Join(filepath.Dir(t.cfg.AclFile), "acl")}; len(dirs) > 0; dirs = dirs[1:] {
		entries, err := t.fs.ReadDir(dirs[0])
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		if seen += len(entries); seen > plainFilesMax {
			return nil, fmt.Errorf("%s: more than %d ACL files", dirs[0], plainFilesMax)
		}
		for _, e := range entries {
			switch path, ext := filepath.Join(dirs[0], e.Name), filepath.Ext(e.Name); {
			case strings.HasPrefix(e.Name, "."):
				// Skip hidden entries, such as the old versions of the files in a Kubernetes
				// volume.
			case ext == ".yml" || ext == ".yaml":
				paths = append(paths, path)
			case e.Dir:
				dirs = append(dirs, path)
			}
		}
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("%s: %w; set peregrine.aclFile or ROCKETMQ_HOME", t.cfg.AclFile, fs.ErrNotExist)
	}
	for _, path := range paths {
		data, err := sysio.ReadFile(t.fs, path)
		if err != nil {
			return nil, err
		}
		sources = append(sources, plainSource{path, data})
	}
	return sources, nil
}

// parsePlain merges the files. Of two accounts with one name, the first counts.
func parsePlain(sources []plainSource) (merged plainFile, err error) {
	seen := map[string]bool{}
	for _, source := range sources {
		var file plainFile
		if err := textfile.UnmarshalYAML(textfile.Decode(source.data), &file, true); err != nil {
			return merged, fmt.Errorf("%s: %w", source.path, err)
		}
		merged.White = append(merged.White, file.White...)
		for _, a := range file.Accounts {
			if !seen[a.AccessKey] {
				seen[a.AccessKey] = true
				merged.Accounts = append(merged.Accounts, a)
			}
		}
	}
	return merged, nil
}

// HasWhiteList reports whether the files of ACL 1.0 let some addresses in without a password.
func (t *Table) HasWhiteList() bool {
	plain := t.plain.Load()
	users := slices.Collect(maps.Values(plain.users))
	return len(plain.white) > 0 || slices.ContainsFunc(users, func(u *User) bool { return len(u.white) > 0 })
}

// openPlain reads the files at startup. It adds the accounts to be migrated to users.
func (t *Table) openPlain(users userSet) error {
	sources, err := t.readPlain()
	if errors.Is(err, fs.ErrNotExist) && !t.cfg.AclEnable {
		t.logger.Warn("there are no accounts to migrate", "err", err)
		return nil
	} else if err != nil {
		return err
	}
	if t.cfg.AclEnable {
		t.plainSum = checksum(sources, nil)
		if err := t.enforcePlain(sources); err != nil {
			return err
		}
	}
	if t.cfg.MigrateAuthFromV1Enabled && t.cfg.AuthenticationEnabled {
		return t.migrate(sources, users)
	}
	return nil
}

// migrate adds the accounts whose names are new (AuthMigrator).
func (t *Table) migrate(sources []plainSource, users userSet) error {
	file, err := parsePlain(sources)
	if err != nil {
		return err
	}
	if len(file.White) > 0 || slices.ContainsFunc(file.Accounts, func(a plainAccount) bool { return a.White != "" }) {
		t.logger.Warn("address white lists are not migrated", "file", t.cfg.AclFile, "hint", "give those clients credentials")
	}
	for _, a := range file.Accounts {
		u, err := t.userOfAccount(a, false)
		if err != nil {
			return err
		}
		if users[a.AccessKey] == nil {
			users[a.AccessKey] = u
		}
		if users[a.AccessKey] == u && t.user(a.AccessKey) == nil {
			t.logger.Info(AuditMessage, "request", "migrateAuthFromV1Enabled", "what", wire.SubjectUser+a.AccessKey)
			t.warnIfWeak(a.AccessKey, a.SecretKey)
		}
	}
	return nil
}

// enforcePlain replaces the accounts in force, unless a file is invalid.
func (t *Table) enforcePlain(sources []plainSource) error {
	file, err := parsePlain(sources)
	if err != nil {
		return err
	}
	next := &plainACLs{users: userSet{}}
	for _, text := range file.White {
		next.white = append(next.white, t.whiteList("", text)...)
	}
	for _, a := range file.Accounts {
		next.users[a.AccessKey], err = t.userOfAccount(a, true)
		if err != nil {
			return err
		}
		next.users[a.AccessKey].succeed(t.plain.Load().users[a.AccessKey])
	}
	previous := t.plain.Swap(next)
	for _, a := range file.Accounts {
		if old := previous.users[a.AccessKey]; old == nil || old.info.Password != a.SecretKey {
			t.warnIfWeak(a.AccessKey, a.SecretKey)
		}
	}
	t.announceChange()
	return nil
}

// whiteList returns the addresses of an account or, without one, of a global entry. Apache RocketMQ
// runs with patterns that match nothing there, and leaving one out admits no client.
func (t *Table) whiteList(account, text string) addressList {
	list, err := parseAddresses(text)
	if err != nil {
		t.logger.Warn("ignoring an address white list", "file", t.cfg.AclFile, "account", clip(account), "err", err,
			"hint", "separate the patterns with commas; until then those clients need credentials")
	}
	return list
}

// reloadPlain applies the files if they have changed. A failure is reported once.
func (t *Table) reloadPlain() {
	sources, err := t.readPlain()
	sum := checksum(sources, err)
	if sum == t.plainSum {
		return
	}
	// Apply a change only when two polls in a row have read the same content. A file that is half
	// written may be valid YAML and yet lack its denials.
	if sum != t.plainSeen {
		t.plainSeen = sum
		return
	}
	t.plainSum = sum
	if err == nil {
		err = t.enforcePlain(sources)
	}
	if err != nil {
		t.reloadsFailed.Add(1)
		t.logger.Error("reloading plain_acl.yml failed; the previous accounts stay in force", "err", err)
		return
	}
	t.changes.Add(1)
	t.logger.Info(AuditMessage, "request", "reload", "what", t.cfg.AclFile, "accounts", len(t.plain.Load().users))
}

func checksum(sources []plainSource, err error) [sha256.Size]byte {
	h := sha256.New()
	fmt.Fprint(h, err)
	for _, source := range sources {
		fmt.Fprintf(h, "%q%q", source.path, source.data)
	}
	return [sha256.Size]byte(h.Sum(nil))
}

// userOfAccount translates an account. With enforce, the result behaves as in Apache RocketMQ 4.9
// (PlainPermissionManager); without, it is what 5.5.0 imports.
func (t *Table) userOfAccount(a plainAccount, enforce bool) (u *User, err error) {
	info := wire.UserInfo{Username: a.AccessKey, Password: a.SecretKey}
	if a.Admin && (!enforce || len(a.TopicPerms)+len(a.GroupPerms) == 0) {
		info.UserType = wire.UserSuper
	}
	a.DefaultTopicPerm = t.knownPermission(a.AccessKey, a.DefaultTopicPerm)
	a.DefaultGroupPerm = t.knownPermission(a.AccessKey, a.DefaultGroupPerm)
	a.TopicPerms = t.knownItems(a.AccessKey, a.TopicPerms)
	a.GroupPerms = t.knownItems(a.AccessKey, a.GroupPerms)
	policies, err := a.policies(enforce)
	if err == nil {
		u, err = t.newUser(info, policies)
	}
	if err == nil && enforce {
		u.unrestricted = u.super
		u.exempt = &User{info: wire.UserInfo{Username: a.AccessKey}, account: u.account, unrestricted: true}
		u.white = t.whiteList(a.AccessKey, a.White)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: account %s: %w", t.cfg.AclFile, quote(a.AccessKey), err)
	}
	return u, nil
}

// knownPermission returns perm or, like Permission.parsePermFromString, DENY for an unknown one.
func (t *Table) knownPermission(account, perm string) string {
	switch perm = strings.TrimSpace(perm); perm {
	case "", "DENY", "PUB", "SUB", "PUB|SUB", "SUB|PUB":
		return perm
	}
	t.logger.Warn("an unknown permission counts as DENY", "file", t.cfg.AclFile, "account", clip(account), "permission", clip(perm),
		"hint", "write DENY, PUB, SUB or PUB|SUB")
	return "DENY"
}

// knownItems applies knownPermission to items of the form name=permission. It leaves out a grant
// with a wildcard, which matches nothing in Apache RocketMQ. Such a denial stays, and is an error.
func (t *Table) knownItems(account string, items []string) (known []string) {
	for _, item := range items {
		name, perm, _ := strings.Cut(item, "=")
		perm = t.knownPermission(account, perm)
		if strings.Contains(name, "*") && perm != "DENY" {
			t.logger.Warn("ignoring a permission with a wildcard", "file", t.cfg.AclFile, "account", clip(account), "item", clip(item),
				"hint", "list the names, or use ACL 2.0")
			continue
		}
		known = append(known, name+"="+perm)
	}
	return known
}

// policies translates the permissions. A listed permission replaces the default, so each also gets
// a Default entry that denies the rest.
func (a plainAccount) policies(enforce bool) ([]wire.PolicyInfo, error) {
	var custom, defaults []wire.PolicyEntryInfo
	denied := []string{"All"}
	if enforce && a.Admin {
		denied = []string{"Pub", "Sub"}
		defaults = append(defaults, wire.PolicyEntryInfo{Resource: "*", Decision: wire.DecisionAllow,
			Actions: []string{"Create", "Update", "Delete", "Get", "List"}})
	}
	entry := func(resource, perm string) (e wire.PolicyEntryInfo, err error) {
		e = wire.PolicyEntryInfo{Resource: resource, Decision: wire.DecisionAllow}
		switch strings.TrimSpace(perm) {
		case "DENY":
			e.Actions = denied
			e.Decision = wire.DecisionDeny
		case "PUB":
			e.Actions = []string{"Pub"}
		case "SUB":
			e.Actions = []string{"Sub"}
		case "PUB|SUB", "SUB|PUB":
			e.Actions = []string{"Pub", "Sub"}
		default:
			return e, fmt.Errorf("permission %s: expected DENY, PUB, SUB or PUB|SUB", quote(perm))
		}
		if enforce && e.Decision == wire.DecisionAllow && slices.Contains(e.Actions, "Sub") {
			// Sub includes Get, because ACL 1.0 has no other way to grant Get.
			e.Actions = append(e.Actions, "Get")
		}
		return e, nil
	}
	for _, part := range []struct {
		kind, defaultPerm string
		perms             []string
	}{{"Topic:", a.DefaultTopicPerm, a.TopicPerms}, {"Group:", a.DefaultGroupPerm, a.GroupPerms}} {
		if part.defaultPerm != "" {
			e, err := entry(part.kind+"*", part.defaultPerm)
			if err != nil {
				return nil, err
			}
			defaults = append(defaults, e)
		}
		for _, item := range part.perms {
			name, perm, _ := strings.Cut(item, "=")
			e, err := entry(part.kind+strings.TrimSpace(name), perm)
			if err != nil {
				return nil, err
			} else if strings.Contains(name, "*") {
				return nil, fmt.Errorf("%s: ACL 1.0 has no wildcards", quote(item))
			}
			custom = append(custom, e)
			if e.Decision == wire.DecisionAllow && part.defaultPerm != "" && part.defaultPerm != "DENY" {
				defaults = append(defaults, wire.PolicyEntryInfo{Resource: e.Resource, Actions: denied, Decision: wire.DecisionDeny})
			}
		}
	}
	if enforce {
		custom = append(custom, wire.PolicyEntryInfo{Resource: "Topic:" + wire.TraceTopic,
			Actions: []string{"Pub"}, Decision: wire.DecisionAllow})
	}
	return []wire.PolicyInfo{{PolicyType: wire.PolicyCustom, Entries: custom}, {PolicyType: wire.PolicyDefault, Entries: defaults}}, nil
}
