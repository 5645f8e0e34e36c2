package acl

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"peregrine/wire"
)

// The methods in this file follow AuthenticationMetadataManagerImpl and
// AuthorizationMetadataManagerImpl. They require Table.Manages, and a change is durable and
// replicated when they return.

var errSuperOnly = refuse("The super user can only be update by super user")

// userOf returns the name in a subject such as "User:name".
func userOf(subject string) (name string, err *wire.Error) {
	kind, name, _ := strings.Cut(subject, ":")
	if !strings.EqualFold(kind+":", wire.SubjectUser) {
		return "", wire.NewError(wire.ResponseInvalidParameter, "expected a subject like User:name, not "+quote(subject))
	}
	return name, nil
}

// put validates a user and adds or replaces it.
func (t *Table) put(users userSet, info wire.UserInfo, policies []wire.PolicyInfo) *wire.Error {
	u, err := t.newUser(info, policies)
	if err != nil {
		return refuse("%v", err)
	}
	if old := users[info.Username]; old == nil || old.info.Password != info.Password {
		t.warnIfWeak(info.Username, info.Password)
	}
	users[info.Username] = u
	return nil
}

// PutUser creates a user, or changes the fields of an existing one that info does not leave empty.
// Only a Super user may do either to a Super user.
func (t *Table) PutUser(by *Call, info wire.UserInfo, create bool) *wire.Error {
	by.Note(fmt.Sprintf("userType=%s userStatus=%s newPassword=%t", clip(info.UserType), clip(info.UserStatus), info.Password != ""))
	if strings.EqualFold(info.UserType, wire.UserSuper) && !by.user.super {
		return wire.NewError(wire.ResponseSystemError, "The super user can only be create by super user")
	}
	return t.change(info.Username, func(users userSet) *wire.Error {
		switch old := users[info.Username]; {
		case create && t.isCreatedAs(old, info):
			// mqadmin sends the request to each replica, and each slave forwards it to its master.
			return nil
		case create && (old != nil || (!by.user.super && t.find([]byte(info.Username)) != nil)):
			return refuse("The user is existed")
		case create:
			return t.put(users, info, nil)
		case old == nil:
			return refuse("The user is not exist")
		case old.super && !by.user.super:
			return errSuperOnly
		default:
			if strings.TrimSpace(info.Password) == "" {
				info.Password = old.info.Password
			}
			info.UserType = cmp.Or(info.UserType, old.info.UserType)
			info.UserStatus = cmp.Or(info.UserStatus, old.info.UserStatus)
			return t.put(users, info, old.policies)
		}
	})
}

// isCreatedAs reports whether u, which may be nil, is just what creating info would give.
func (t *Table) isCreatedAs(u *User, info wire.UserInfo) bool {
	created, err := t.newUser(info, nil)
	return err == nil && u != nil && u.info == created.info
}

// DeleteUser deletes a user with its policies. It succeeds if there is no such user.
func (t *Table) DeleteUser(by *Call, name string) *wire.Error {
	return t.change(name, func(users userSet) *wire.Error {
		if old := users[name]; old != nil && old.super && !by.user.super {
			return errSuperOnly
		}
		delete(users, name)
		return nil
	})
}

// Users returns the users whose names match, sorted. Only a Super user gets their passwords, which
// mqadmin copies. Our own commands need none, and a false broker could relay their request.
func (t *Table) Users(by *Call, match func(name string) bool) []wire.UserInfo {
	list := slices.DeleteFunc(t.Export().Users, func(u wire.UserInfo) bool { return !match(u.Username) })
	for i := 0; i < len(list) && (!by.user.super || by.isBound); i++ {
		list[i].Password = ""
	}
	return list
}

// PutACL adds entries to a user's policies. They replace those of the same type and resource.
func (t *Table) PutACL(by *Call, acl wire.ACLInfo) *wire.Error {
	name, rejection := userOf(acl.Subject)
	if rejection != nil {
		return rejection
	}
	added, _, err := parsePolicies(acl.Policies)
	if err != nil {
		return refuse("%v", err)
	} else if len(added) == 0 {
		return refuse("The policies is empty.")
	}
	by.Note(wire.SubjectUser + name)
	replaced := map[[2]string]bool{}
	for _, p := range added {
		for _, e := range p.Entries {
			replaced[[2]string{p.PolicyType, e.Resource}] = true
			by.Note(fmt.Sprint(p.PolicyType, " ", e.Decision, " ", e.Resource, " ", e.Actions, " ", e.SourceIPs))
		}
	}
	return t.change(name, func(users userSet) *wire.Error {
		old := users[name]
		if old == nil {
			return refuse("The subject of User:%s is not exist.", clip(name))
		}
		kept := without(old.policies, func(kind, resource string) bool { return replaced[[2]string{kind, resource}] })
		return t.put(users, old.info, append(kept, added...))
	})
}

// without returns a copy of policies that lacks some entries, and the policies that become empty.
func without(policies []wire.PolicyInfo, drop func(policyType, resource string) bool) (kept []wire.PolicyInfo) {
	for _, p := range policies {
		p.Entries = slices.DeleteFunc(slices.Clone(p.Entries), func(e wire.PolicyEntryInfo) bool { return drop(p.PolicyType, e.Resource) })
		if len(p.Entries) > 0 {
			kept = append(kept, p)
		}
	}
	return kept
}

// DeleteACL deletes a user's entries for one resource, or without one all of them. Unlike in Apache
// RocketMQ, an invalid resource is an error and does not mean all.
func (t *Table) DeleteACL(h wire.DeleteACLRequestHeader) *wire.Error {
	name, rejection := userOf(h.Subject)
	if rejection != nil {
		return rejection
	}
	policyType, err := oneOf("policyType", h.PolicyType, policyTypes...)
	if err == nil && h.Resource != "" {
		_, h.Resource, err = parseResource(h.Resource)
	}
	if err != nil {
		return refuse("%v", err)
	}
	return t.change(name, func(users userSet) *wire.Error {
		old := users[name]
		if old == nil {
			return refuse("The subject is not exist.")
		}
		return t.put(users, old.info, without(old.policies, func(kind, resource string) bool {
			return h.Resource == "" || (kind == policyType && resource == h.Resource)
		}))
	})
}

// ACL returns a user's policies, which may be none and must not be modified.
func (t *Table) ACL(subject string) (wire.ACLInfo, *wire.Error) {
	name, err := userOf(subject)
	if err != nil {
		return wire.ACLInfo{}, err
	}
	u := t.user(name)
	if u == nil {
		return wire.ACLInfo{}, refuse("The subject is not exist.")
	}
	return u.acl(), nil
}

// ACLs returns the entries whose subject and resource contain the filters, sorted by subject. As in
// Apache RocketMQ, a resource filter that occurs in the subject selects all its entries.
func (t *Table) ACLs(h wire.ListACLsRequestHeader) (list []wire.ACLInfo) {
	for _, acl := range t.Export().ACLs {
		if !strings.Contains(acl.Subject, h.ResourceFilter) {
			acl.Policies = without(acl.Policies, func(_, resource string) bool { return !strings.Contains(resource, h.ResourceFilter) })
		}
		if len(acl.Policies) > 0 && strings.Contains(acl.Subject, h.SubjectFilter) {
			list = append(list, acl)
		}
	}
	return list
}
