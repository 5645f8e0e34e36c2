package admin

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/wire"
)

// permission is an entry of a user's ACL on one broker.
type permission struct {
	Broker string `json:"broker"`
	User   string `json:"user"`
	Policy string `json:"policy"`
	wire.PolicyEntryInfo
}

// grantOptions are the flags of grant and revoke.
type grantOptions struct {
	actions, sources []string
	deny, isDefault  bool
}

func (o *grantOptions) policy() string {
	if o.isDefault {
		return wire.PolicyDefault
	}
	return wire.PolicyCustom
}

func (a *app) aclCommand() *cobra.Command {
	var o grantOptions
	grant := a.command("grant USER RESOURCE...", "Allow or deny actions on resources",
		func(ctx context.Context, args []string) error { return a.grant(ctx, args[0], args[1:], &o) })
	grant.Long = "Allow or deny actions on resources. This replaces the user's earlier entry for each resource.\n\n" +
		"A resource is topic:NAME, group:NAME, cluster:NAME or *. A name may end with *."
	grant.Example = "  peregrine acl grant shop 'topic:orders*' --actions pub\n" +
		"  peregrine acl grant billing topic:orders group:billing --actions sub"
	grant.Flags().StringSliceVarP(&o.actions, "actions", "a", nil, "a `LIST` of pub, sub, create, update, delete, get and list, or all")
	grant.Flags().StringSliceVar(&o.sources, "source", nil, "apply only to clients from this `LIST` of addresses and CIDR ranges")
	grant.Flags().BoolVar(&o.deny, "deny", false, "deny the actions instead")
	_ = grant.MarkFlagRequired("actions")
	revoke := a.destructive(a.command("revoke USER RESOURCE...", "Remove a user's entries for resources",
		func(ctx context.Context, args []string) error { return a.revoke(ctx, args[0], args[1:], o.policy()) }))
	for _, cmd := range []*cobra.Command{grant, revoke} {
		cmd.Flags().BoolVar(&o.isDefault, "default", false, "use the default policy, which counts only if no other entry matches")
	}
	return parent("acl", "Manage what users may do",
		a.command("list", "List the permissions of all users", a.listPermissions),
		a.command("get USER", "List a user's permissions", a.listPermissions), grant, revoke,
		a.destructive(a.command("delete USER", "Remove all of a user's entries", a.deleteACL)))
}

// permissions returns a broker's entries, or only those of the named user.
func (c *cluster) permissions(ctx context.Context, b broker, user []string) (list []permission, err error) {
	var acls []wire.ACLInfo
	if len(user) == 0 {
		err = c.getOptional(ctx, b, wire.RequestAuthListACL, wire.ListACLsRequestHeader{}, &acls)
	} else {
		acls = make([]wire.ACLInfo, 1)
		err = c.getOptional(ctx, b, wire.RequestAuthGetACL, wire.ACLRequestHeader{Subject: wire.SubjectUser + user[0]}, &acls[0])
	}
	for _, acl := range acls {
		for _, policy := range acl.Policies {
			for _, entry := range policy.Entries {
				list = append(list, permission{b.name, strings.TrimPrefix(acl.Subject, wire.SubjectUser),
					cmp.Or(policy.PolicyType, wire.PolicyCustom), entry})
			}
		}
	}
	slices.SortFunc(list, func(a, b permission) int {
		return cmp.Or(cmp.Compare(a.User, b.User), cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Resource, b.Resource))
	})
	return list, err
}

func (a *app) listPermissions(ctx context.Context, user []string) error {
	brokers, err := a.userBrokers(ctx, false)
	if err == nil && len(user) > 0 { // Apache rejects the request for an unknown user
		if brokers, _, err = a.splitByUser(ctx, brokers, user[0]); err == nil && brokers == nil {
			err = errNoUser(user[0])
		}
	}
	if err != nil {
		return err
	}
	lists, err := each(brokers, func(b broker) ([]permission, error) { return a.permissions(ctx, b, user) })
	if err != nil {
		return err
	}
	a.out.Table("BROKER", "USER", "POLICY", "RESOURCE", "DECISION", "ACTIONS", "SOURCES")
	for _, p := range slices.Concat(lists...) {
		a.out.Row(p, p.Broker, p.User, p.Policy, p.Resource, p.Decision, strings.Join(p.Actions, ","), strings.Join(p.SourceIPs, ","))
	}
	return nil
}

// parseResources returns the resources as brokers spell them.
func parseResources(args []string) (resources []string, _ error) {
	for _, arg := range args {
		kind, name, _ := strings.Cut(arg, ":")
		if kind, _ = oneOf("", kind, "Topic", "Group", "Cluster", "Namespace"); kind != "" && name != "" {
			arg = kind + ":" + name
		} else if arg != "*" {
			return nil, usagef("invalid resource %q: expected topic:NAME, group:NAME, cluster:NAME or *", arg)
		}
		resources = append(resources, arg)
	}
	return resources, nil
}

// entry returns the entry that o describes, without a resource.
func (o *grantOptions) entry() (wire.PolicyEntryInfo, error) {
	entry := wire.PolicyEntryInfo{Decision: wire.DecisionAllow, SourceIPs: o.sources}
	if o.deny {
		entry.Decision = wire.DecisionDeny
	}
	for _, name := range o.actions {
		action, err := oneOf("action", cmp.Or(name, " "), "Pub", "Sub", "Create", "Update", "Delete", "Get", "List", "All")
		if err != nil {
			return entry, err
		}
		entry.Actions = append(entry.Actions, action)
	}
	for _, source := range o.sources {
		_, notAddr := netip.ParseAddr(source)
		if _, notRange := netip.ParsePrefix(source); notAddr != nil && notRange != nil {
			return entry, usagef("invalid source %q: expected an IP address or a CIDR range", source)
		}
	}
	return entry, nil
}

func (a *app) grant(ctx context.Context, user string, args []string, o *grantOptions) error {
	resources, err := parseResources(args)
	if err != nil {
		return err
	}
	entry, err := o.entry()
	if err != nil {
		return err
	}
	policy := wire.PolicyInfo{PolicyType: o.policy()}
	for _, entry.Resource = range resources {
		policy.Entries = append(policy.Entries, entry)
	}
	acl := wire.ACLInfo{Subject: wire.SubjectUser + user, Policies: []wire.PolicyInfo{policy}}
	brokers, err := a.brokersWithUser(ctx, user)
	if err == nil { // an update also creates the ACL
		err = a.callAll(ctx, brokers, wire.RequestAuthUpdateACL, wire.ACLRequestHeader{Subject: acl.Subject}, acl)
	}
	if err == nil {
		a.done("updated", "acl", user, brokers)
	}
	return err
}

// revoke fails for a resource without an entry. Brokers would report success, and a misspelling
// would leave the access in place.
func (a *app) revoke(ctx context.Context, user string, args []string, policy string) error {
	resources, err := parseResources(args)
	if err != nil {
		return err
	}
	brokers, err := a.brokersWithUser(ctx, user)
	if err != nil {
		return err
	}
	lists, err := each(brokers, func(b broker) ([]permission, error) { return a.permissions(ctx, b, []string{user}) })
	if err != nil {
		return err
	}
	has := func(list []permission, resource string) bool {
		return slices.ContainsFunc(list, func(p permission) bool { return p.Resource == resource && p.Policy == policy })
	}
	for _, resource := range resources {
		if !has(slices.Concat(lists...), resource) {
			return fmt.Errorf(`user %s has no %s entry for %s; see "peregrine acl get"`, user, strings.ToLower(policy), resource)
		}
	}
	err = a.confirm("remove the entries of user %s for %s on %s", user, strings.Join(resources, ", "),
		strings.Join(brokerNamesOf(brokers), ", "))
	if err != nil {
		return err
	}
	err = a.change(brokers, func(b broker) (err error) {
		for _, resource := range resources {
			if err == nil && has(lists[slices.Index(brokers, b)], resource) {
				header := wire.DeleteACLRequestHeader{Subject: wire.SubjectUser + user, PolicyType: policy, Resource: resource}
				_, err = a.call(ctx, b, wire.RequestAuthDeleteACL, header, nil)
			}
		}
		return err
	})
	if err == nil {
		a.done("updated", "acl", user, brokers)
	}
	return err
}

func (a *app) deleteACL(ctx context.Context, args []string) error {
	brokers, err := a.brokersWithUser(ctx, args[0])
	if err == nil {
		err = a.confirm("remove all entries of user %s on %s", args[0], strings.Join(brokerNamesOf(brokers), ", "))
	}
	if err == nil {
		err = a.callAll(ctx, brokers, wire.RequestAuthDeleteACL, wire.DeleteACLRequestHeader{Subject: wire.SubjectUser + args[0]}, nil)
	}
	if err == nil {
		a.done("deleted", "acl", args[0], brokers)
	}
	return err
}
