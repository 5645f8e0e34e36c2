package acl

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Action is a set of operations on a resource.
type Action uint8

// Actions, in the order of actionNames.
const (
	Pub Action = 1 << iota
	Sub
	Create
	Update
	Delete
	Get
	List
	all Action = 1<<iota - 1
)

var actionNames = []string{"Pub", "Sub", "Create", "Update", "Delete", "Get", "List", "All"}

// parseAction returns an action and its usual spelling, or 0.
func parseAction(name string) (Action, string) {
	switch i := indexFold(actionNames, strings.TrimSpace(name)); i {
	case -1:
		return 0, ""
	case len(actionNames) - 1:
		return all, actionNames[i]
	default:
		return 1 << i, actionNames[i]
	}
}

func indexFold(list []string, text string) int {
	return slices.IndexFunc(list, func(item string) bool { return strings.EqualFold(item, text) })
}

// oneOf returns the usual spelling of text, which is the first choice if text is empty.
func oneOf(field, text string, choices ...string) (string, error) {
	i := indexFold(choices, cmp.Or(text, choices[0]))
	if i < 0 {
		return "", fmt.Errorf("%s must be %s, not %s", field, strings.Join(choices, " or "), quote(text))
	}
	return choices[i], nil
}

// kind is the type of a resource, and an index into kindNames.
type kind uint8

const (
	kindCluster kind = iota
	kindTopic
	kindGroup
	kindNamespace // valid in a policy, but no request names one
	kindAny
)

var kindNames = []string{"Cluster", "Topic", "Group", "Namespace"}

// Resource is what a request acts on. It borrows its name.
type Resource struct {
	kind kind
	name []byte
	// source is the topic whose messages a POP retry topic holds, or nil.
	source []byte
}

var retryPrefix = []byte(wire.RetryPrefix)

// Topic returns the resource of a topic. A retry topic belongs to its group, and the queue of a
// lite topic to its parent.
//
// hot: 0 allocs.
func Topic(name []byte) Resource {
	if group, ok := bytes.CutPrefix(name, retryPrefix); ok {
		// A POP retry topic is named %RETRY%group+topic.
		group, source, _ := bytes.Cut(group, []byte("+"))
		return Resource{kind: kindGroup, name: group, source: source}
	}
	if message.IsLiteQueue(name) {
		name = name[bytes.IndexByte(name, '$')+1:]
		name = name[:bytes.IndexByte(name, '$')]
	}
	return Resource{kind: kindTopic, name: name}
}

// Record returns the resource that a stored message belongs to. It borrows from v.
func Record(v *message.View) Resource {
	if group, topic, ok := topics.PopRetryOf(v); ok {
		return Resource{kind: kindGroup, name: group, source: topic}
	}
	// This POP retry does not say whose it is, and the name of its topic may suggest the wrong
	// group. So it needs a permission for the topic itself.
	if topics.IsUnnamedPopRetry(v) {
		return Resource{kind: kindTopic, name: v.Topic}
	}
	return Topic(v.Topic)
}

// Group returns the resource of a consumer group.
func Group(name []byte) Resource { return Resource{kind: kindGroup, name: name} }

func (r Resource) String() string { return kindNames[r.kind] + ":" + clip(r.name) }

// entry is a compiled wire.PolicyEntryInfo.
type entry struct {
	kind    kind
	name    string // a prefix, unless literal
	literal bool
	actions Action
	sources []netip.Prefix // any if empty
	deny    bool
}

// parseResource compiles a resource and returns its usual spelling.
func parseResource(text string) (e entry, key string, err error) {
	if text = strings.TrimSpace(text); text == "*" {
		return entry{kind: kindAny}, text, nil
	}
	kindName, name, _ := strings.Cut(text, ":")
	i := indexFold(kindNames, kindName)
	prefix, wildcard := strings.CutSuffix(name, "*")
	if i < 0 || !validText(name) || strings.Contains(prefix, "*") {
		return e, "", fmt.Errorf("resource %s: expected *, or Topic:, Group: or Cluster: and a name that may end in *", quote(text))
	}
	return entry{kind: kind(i), name: prefix, literal: !wildcard}, kindNames[i] + ":" + name, nil
}

// parseEntry compiles an entry and returns it in its usual spelling. Unlike Apache RocketMQ, it
// rejects an unknown action, since dropping one from a Deny would allow it.
func parseEntry(in wire.PolicyEntryInfo) (e entry, out wire.PolicyEntryInfo, err error) {
	e, out.Resource, err = parseResource(in.Resource)
	if err != nil {
		return e, out, err
	}
	for _, text := range in.Actions {
		action, name := parseAction(text)
		if action == 0 {
			return e, out, fmt.Errorf("action %s: expected one of %s", quote(text), strings.Join(actionNames, ", "))
		}
		e.actions |= action
		out.Actions = append(out.Actions, name)
	}
	for _, text := range in.SourceIPs {
		text = strings.TrimSpace(text)
		prefix, err := netip.ParsePrefix(text)
		if addr, addrErr := netip.ParseAddr(text); addrErr == nil {
			prefix, err = addr.Prefix(addr.BitLen())
		}
		if err != nil {
			return e, out, fmt.Errorf("source %s: expected an IP address or a CIDR range", quote(text))
		}
		if addr := prefix.Addr(); addr.Is4In6() && prefix.Bits() >= 96 {
			prefix = netip.PrefixFrom(addr.Unmap(), prefix.Bits()-96)
		}
		e.sources = append(e.sources, prefix)
		out.SourceIPs = append(out.SourceIPs, text)
	}
	if e.actions == 0 || in.Decision == "" {
		return e, out, fmt.Errorf("the entry for %s needs actions and a decision", out.Resource)
	}
	out.Decision, err = oneOf("decision", in.Decision, wire.DecisionAllow, wire.DecisionDeny)
	e.deny = out.Decision == wire.DecisionDeny
	return e, out, err
}

// hot: 0 allocs.
func (e *entry) applies(actions Action, source netip.Addr) bool {
	return e.actions&actions != 0 &&
		(len(e.sources) == 0 || slices.ContainsFunc(e.sources, func(p netip.Prefix) bool { return p.Contains(source) }))
}

// policy is a user's entries of one type. Each list is in order of precedence.
type policy struct {
	literals map[string][]entry // by name
	patterns []entry
}

func newPolicy(entries []entry) (p policy) {
	if len(entries) == 0 {
		return p
	}
	rank := func(e entry) int {
		n := 2 * (len(e.name) + 1)
		if e.kind == kindAny {
			n = 0
		}
		if e.deny {
			n++
		}
		return n
	}
	slices.SortStableFunc(entries, func(a, b entry) int { return rank(b) - rank(a) })
	p.literals = make(map[string][]entry, len(entries))
	for _, e := range entries {
		if e.literal {
			p.literals[e.name] = append(p.literals[e.name], e)
		} else {
			p.patterns = append(p.patterns, e)
		}
	}
	return p
}

// match returns the entry that decides, or nil (AclAuthorizationHandler). Unlike in Apache
// RocketMQ, no pattern allows consuming a system topic that holds the messages of all topics.
//
// hot: 0 allocs.
func (p *policy) match(actions Action, r Resource, source netip.Addr) *entry {
	for list, i := p.literals[string(r.name)], 0; i < len(list); i++ {
		if e := &list[i]; e.kind == r.kind && e.applies(actions, source) {
			return e
		}
	}
	for i := range p.patterns {
		e := &p.patterns[i]
		matchesKind := e.kind == r.kind || e.kind == kindAny
		matchesResource := matchesKind && len(r.name) >= len(e.name) && string(r.name[:len(e.name)]) == e.name
		if !matchesResource || !e.applies(actions, source) {
			continue
		}
		allowsConsuming := !e.deny && actions == Sub && r.kind == kindTopic
		if !allowsConsuming || !topics.HoldsOthers(r.name) {
			return e
		}
	}
	return nil
}

var policyTypes = []string{wire.PolicyCustom, wire.PolicyDefault}

// User is an immutable user with its policies.
type User struct {
	info         wire.UserInfo
	policies     []wire.PolicyInfo // at most one of each type, none empty
	compiled     [2]policy         // in the order of policyTypes
	key          macKey
	former       *User // only the key of the password before the last change, or nil; see failures.check
	account      account.ID
	super        bool
	disabled     bool
	unrestricted bool // policies do not apply
	size         int  // see fileBytes; 0 until it is needed; guarded by Table.mu

	// In ACL 1.0, a request from an address in white needs no signature and runs as exempt.
	white  addressList
	exempt *User
}

// newUser validates a user and its policies, fills in defaults and compiles them.
func (t *Table) newUser(info wire.UserInfo, policies []wire.PolicyInfo) (u *User, err error) {
	if !validText(info.Username) || !validText(info.Password) {
		return nil, fmt.Errorf("username and password must not be blank, and be text of at most %d bytes", textBytesMax)
	}
	var typeErr, statusErr error
	info.UserType, typeErr = oneOf("userType", info.UserType, wire.UserNormal, wire.UserSuper)
	info.UserStatus, statusErr = oneOf("userStatus", info.UserStatus, wire.UserEnabled, wire.UserDisabled)
	if err := errors.Join(typeErr, statusErr); err != nil {
		return nil, err
	}
	u = &User{info: info, key: newMACKey(info.Password), super: info.UserType == wire.UserSuper,
		disabled: info.UserStatus == wire.UserDisabled, account: account.User(info.Username)}
	u.unrestricted = u.super || !t.cfg.AuthorizationEnabled
	var entries [2][]entry
	u.policies, entries, err = parsePolicies(policies)
	if err != nil {
		return nil, err
	}
	for i := range entries {
		u.compiled[i] = newPolicy(entries[i])
	}
	return u, nil
}

// parsePolicies validates policies and returns a copy with at most one of each type, and none
// empty. compiled has their entries in the order of policyTypes.
func parsePolicies(policies []wire.PolicyInfo) (_ []wire.PolicyInfo, compiled [2][]entry, _ error) {
	merged := []wire.PolicyInfo{{PolicyType: policyTypes[0]}, {PolicyType: policyTypes[1]}}
	for _, p := range policies {
		name, err := oneOf("policyType", p.PolicyType, policyTypes...)
		if err != nil {
			return nil, compiled, err
		}
		i := slices.Index(policyTypes, name)
		compiled[i] = slices.Grow(compiled[i], len(p.Entries))
		merged[i].Entries = slices.Grow(merged[i].Entries, len(p.Entries))
		for _, given := range p.Entries {
			e, info, err := parseEntry(given)
			if err != nil {
				return nil, compiled, err
			}
			compiled[i] = append(compiled[i], e)
			merged[i].Entries = append(merged[i].Entries, info)
		}
	}
	return slices.DeleteFunc(merged, func(p wire.PolicyInfo) bool { return len(p.Entries) == 0 }), compiled, nil
}

func (u *User) acl() wire.ACLInfo {
	return wire.ACLInfo{Subject: wire.SubjectUser + u.info.Username, Policies: u.policies}
}

// judge is decide for r and, if the actions can reach messages, for the topic that those are from.
// It returns the resource that is refused.
//
// hot: 0 allocs.
func (u *User) judge(actions Action, r Resource, source netip.Addr) (refused Resource, rejection string) {
	for {
		rejection = u.decide(actions, r, source)
		if rejection != "" || len(r.source) == 0 || actions&(Pub|Sub|Get) == 0 {
			return r, rejection
		}
		r = Topic(r.source)
	}
}

// decide returns why the user may perform none of the actions, or "".
//
// hot: 0 allocs.
func (u *User) decide(actions Action, r Resource, source netip.Addr) (rejection string) {
	if u.unrestricted {
		return ""
	}
	// Consumers send failed messages to their group's retry topic, so Sub on the group stands for
	// Pub there.
	if r.kind == kindGroup && actions&Pub != 0 {
		actions = actions&^Pub | Sub
	}
	source = source.Unmap().WithZone("")
	for i := range u.compiled {
		if e := u.compiled[i].match(actions, r, source); e != nil && e.deny {
			return "the decision is deny."
		} else if e != nil {
			return ""
		}
	}
	return noMatch
}

const noMatch = "no matched policies."

func validText(text string) bool {
	return strings.TrimSpace(text) != "" && len(text) <= textBytesMax && utf8.ValidString(text) &&
		!strings.ContainsFunc(text, unicode.IsControl)
}

// clip returns the start of untrusted text as valid UTF-8.
func clip[Text string | []byte](text Text) string {
	if len(text) > quotedBytesMax {
		return strings.ToValidUTF8(string(text[:quotedBytesMax]), "") + "…"
	}
	return strings.ToValidUTF8(string(text), "\uFFFD")
}

func quote(text string) string { return fmt.Sprintf("%q", clip(text)) }

// refuse returns a NO_PERMISSION error, the code of every failure in Apache's auth module.
func refuse(format string, args ...any) *wire.Error {
	return wire.NewError(wire.ResponseNoPermission, fmt.Sprintf(format, args...))
}
