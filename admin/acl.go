package admin

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"peregrine/wire"
)

// Permission is an entry of a user's ACL on one broker.
type Permission struct {
	Broker string `json:"broker"`
	User   string `json:"user"`
	Policy string `json:"policy"`
	wire.PolicyEntryInfo
}

// Permissions returns a broker's entries, or only those of the named user.
func (c *Client) Permissions(ctx context.Context, b Server, user []string) (list []Permission, err error) {
	var acls []wire.ACLInfo
	if len(user) == 0 {
		err = c.GetOptional(ctx, b, wire.RequestAuthListACL, wire.ListACLsRequestHeader{}, &acls)
	} else {
		acls = make([]wire.ACLInfo, 1)
		err = c.GetOptional(ctx, b, wire.RequestAuthGetACL, wire.ACLRequestHeader{Subject: wire.SubjectUser + user[0]}, &acls[0])
	}
	for _, acl := range acls {
		for _, policy := range acl.Policies {
			for _, entry := range policy.Entries {
				list = append(list, Permission{b.Name, strings.TrimPrefix(acl.Subject, wire.SubjectUser),
					cmp.Or(policy.PolicyType, wire.PolicyCustom), entry})
			}
		}
	}
	slices.SortFunc(list, func(a, b Permission) int {
		return cmp.Or(cmp.Compare(a.User, b.User), cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Resource, b.Resource))
	})
	return list, err
}
