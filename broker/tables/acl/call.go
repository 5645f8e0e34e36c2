package acl

import (
	"bytes"
	"net/netip"
	"strings"

	"peregrine/internal/account"
	"peregrine/wire"
)

// Call is an authenticated request. A nil *Call, that of a broker without access control, allows
// everything.
type Call struct {
	Principal
	source  netip.AddrPort
	isBound bool // the signature has a wire.Binding

	// These are for the audit log. It has no rate limit, and so records only permitted requests;
	// otherwise anybody could flood it.
	permitted bool
	notes     []string
}

// Principal is the part of a Call that a waiting request must keep. See Resume.
type Principal struct {
	rule *Rule
	user *User
}

// Authorize returns a NO_PERMISSION error unless the caller may perform one of the rule's actions
// on r.
//
// hot: 0 allocs on success, unless the request is audited.
func (c *Call) Authorize(r Resource) *wire.Error {
	if c == nil {
		return nil
	}
	refused, rejection := c.user.judge(c.rule.actions, r, c.source.Addr())
	c.permitted = rejection == "" || c.rule.unchecked
	if !c.permitted {
		return c.deny(refused.String(), rejection)
	}
	if c.rule.audited && r.kind != kindCluster {
		c.Note(r.String())
	}
	return nil
}

// AuthorizeNames is Authorize for a group, unless it is nil, and for topics.
func (c *Call) AuthorizeNames(group *string, topics ...string) *wire.Error {
	if c == nil {
		return nil
	}
	isWaived := group != nil && len(topics) == 1 && c.waivesGroup([]byte(*group), []byte(topics[0]), nil)
	if group != nil && !isWaived {
		if err := c.Authorize(Group([]byte(*group))); err != nil {
			return err
		}
	}
	for _, topic := range topics {
		if err := c.Authorize(Topic([]byte(topic))); err != nil {
			return err
		}
	}
	return nil
}

// For returns a copy of c that needs other actions, for a request whose content decides them.
func (c *Call) For(actions Action) *Call {
	if c == nil {
		return nil
	}
	rule := *c.rule
	rule.actions = actions
	return &Call{Principal: Principal{&rule, c.user}, source: c.source}
}

// admit checks what the rule asks of every request.
//
// hot: 0 allocs on success.
func (c *Call) admit() *wire.Error {
	switch r := c.rule; {
	case r.super && !r.unchecked && !c.user.super:
		return c.deny(r.name, "it is for Super users only.")
	case r.cluster:
		return c.Authorize(Resource{kind: kindCluster, name: r.table.cluster})
	}
	return nil
}

// authorizeFields checks the resources that a Remoting header names.
//
// hot: 0 allocs on success.
func (c *Call) authorizeFields(cmd *wire.Command) *wire.Error {
	for _, f := range c.rule.fields {
		rest, _ := cmd.GetExt(f.name)
		for more := len(rest) > 0 || !f.optional; more; {
			name := rest
			if more = false; f.list {
				name, rest, _ = bytes.Cut(rest, []byte(";"))
				more = len(rest) > 0
			}
			if f.group && c.waivesGroup(name, nil, cmd) {
				continue
			}
			r := Group(name)
			if !f.group {
				r = Topic(name)
			}
			if err := c.Authorize(r); err != nil {
				return err
			}
		}
	}
	return nil
}

// Resume continues a request that has waited, under the current users and policies. It fails if the
// user has since been deleted, disabled or given another password.
//
// hot: 0 allocs on success.
func (p Principal) Resume(source netip.AddrPort) (Call, *wire.Error) {
	c := Call{Principal: p, source: source}
	c.user = p.current(source.Addr())
	if c.user == nil {
		c.user = p.rule.table.anonymous
		return c, c.reject(p.user.info.Username, "the credentials are no longer valid.")
	}
	return c, nil
}

// Permit names what a request about one topic was authorized for, so that it can be checked again
// after the request has waited. The zero value, which is that without access control, always holds.
type Permit struct {
	Principal
	Group string // empty if the request has none
	Topic string
}

// Check returns a NO_PERMISSION error if the current users and policies would refuse the request.
//
// hot: 0 allocs on success.
func (p *Permit) Check(source netip.AddrPort) *wire.Error {
	if p.rule == nil {
		return nil
	}
	call, err := p.Resume(source)
	if err != nil {
		return err
	}
	if p.Group == "" {
		return call.AuthorizeNames(nil, p.Topic)
	}
	return call.AuthorizeNames(&p.Group, p.Topic)
}

// current returns the present state of the user, or nil if it is no longer admitted.
//
// hot: 0 allocs.
func (p Principal) current(source netip.Addr) *User {
	t := p.rule.table
	switch p.user {
	case t.anonymous, t.node:
		return p.user
	case t.trusted:
		if t.plain.Load().white.contains(source) {
			return p.user
		}
		return nil
	}
	u := t.inForce(t.user(p.user.info.Username))
	if u == nil {
		u = t.plain.Load().users[p.user.info.Username]
	}
	switch {
	case u == nil || u.disabled:
		return nil
	case u.white.contains(source):
		return u.exempt
	case p.user.info.Password != u.info.Password:
		return nil
	}
	return u
}

// MayPublish reports whether the caller may now publish to a topic. It logs nothing.
func (c *Call) MayPublish(topic []byte) bool { return c.may(Pub, Topic(topic)) }

// MayConsume reports whether the caller may now consume a topic, or as a member of a group. It logs
// nothing.
func (c *Call) MayConsume(r Resource) bool { return c == nil || c.rule.unchecked || c.may(Sub, r) }

// MayGet reports whether the caller now has Get on a topic. It logs nothing.
func (c *Call) MayGet(topic []byte) bool {
	return c == nil || c.rule.unchecked || c.may(Get, Topic(topic))
}

// User returns the caller as it was when the request was judged.
func (c *Call) User() *User { return c.user }

// CurrentUser returns the caller as it is now, or nil if it is no longer admitted. The pointer is
// another one after each change of the user or its policies.
func (c *Call) CurrentUser() *User { return c.current(c.source.Addr()) }

func (c *Call) may(action Action, r Resource) bool {
	if c == nil {
		return true
	}
	u := c.current(c.source.Addr())
	if u == nil {
		return false
	}
	_, rejection := u.judge(action, r, c.source.Addr())
	return rejection == ""
}

// UserAccount returns the account of the request's user, or account.None if it has none.
//
// hot: 0 allocs.
func (p Principal) UserAccount() account.ID {
	if p.user == nil {
		return account.None
	}
	return p.user.account
}

// IsRestricted reports whether policies apply to the request. It is false for the zero value.
//
// hot: 0 allocs.
func (p Principal) IsRestricted() bool {
	return p.rule != nil && !p.rule.unchecked && !p.user.unrestricted
}

// Username returns the caller's name, which is empty if there is none.
func (c *Call) Username() string {
	if c == nil {
		return ""
	}
	return c.user.info.Username
}

// Account returns whom the request is charged to: its user or, if it needs none, its address. It is
// account.None without access control, and for the global white list of ACL 1.0.
//
// hot: 0 allocs for a user.
func (c *Call) Account() account.ID {
	if c == nil || c.rule == nil {
		return account.None
	}
	if c.user == c.rule.table.anonymous {
		return account.Address(c.source.Addr())
	}
	return c.user.account
}

// IsSuper reports whether the caller is a Super user.
func (c *Call) IsSuper() bool { return c != nil && c.user.super }

// deny counts and logs a failed authorization. The logger limits the rate and does not block.
func (c *Call) deny(resource, why string) *wire.Error {
	t := c.rule.table
	t.denied.Add(1)
	t.logger.Warn("audit: permission denied", "user", c.Username(), "remote", c.source, "request", c.rule.name, "resource", resource)
	return refuse("User:%s has no permission to access %s from %s, %s", c.Username(), resource, c.source.Addr().Unmap(), why)
}

// reject counts and logs a failed authentication.
func (c *Call) reject(claimed, why string) *wire.Error {
	t := c.rule.table
	t.unauthenticated.Add(1)
	t.logger.Warn("audit: authentication failed", "user", claimed, "remote", c.source, "request", c.rule.name, "reason", why)
	return wire.NewError(wire.ResponseNoPermission, why)
}

// Note adds a detail to the request's line in the audit log. It must not contain a secret.
func (c *Call) Note(detail string) {
	if c != nil && len(c.notes) < auditItemsMax {
		c.notes = append(c.notes, clip(detail))
	} else if c != nil && len(c.notes) == auditItemsMax {
		c.notes = append(c.notes, "…")
	}
}

// AuditMessage is the message of the log lines that record changes.
const AuditMessage = "audit: change"

// Audit logs a Remoting request with its outcome, if it was permitted to change something.
func (c *Call) Audit(cmd *wire.Command, code wire.ResponseCode) {
	if c == nil || !c.rule.audited || !c.permitted {
		return
	}
	var fields []string
	for it := cmd.Ext(); len(fields) < auditItemsMax; {
		key, value, more := it.Next()
		if !more {
			break
		}
		switch string(key) {
		case accessKeyField, signatureField, wire.BindingField, "SecurityToken", "value":
			// Leave out the credentials, and "value", which is an entry of the name server's KV
			// table and may be secret.
		default:
			fields = append(fields, clip(key)+"="+clip(value))
		}
	}
	t := c.rule.table
	t.changes.Add(1)
	t.logger.Info(AuditMessage, "user", c.Username(), "remote", c.source, "request", c.rule.name, "code", int32(code),
		"what", strings.Join(c.notes, "; "), "header", strings.Join(fields, " "))
}
