package console

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"peregrine/admin"
	"peregrine/wire"
)

type user struct {
	Name     string   `json:"name"`
	Type     string   `json:"type"`
	Status   string   `json:"status"`
	Policies []string `json:"policies"`
	// Brokers are the brokers that have the user with exactly these settings.
	Brokers []string `json:"brokers"`
}

func (u user) compare(other user) int {
	return cmp.Or(cmp.Compare(u.Name, other.Name), cmp.Compare(u.Type, other.Type), cmp.Compare(u.Status, other.Status),
		slices.Compare(u.Policies, other.Policies))
}

// Users lists the users with their policies. One that differs between brokers has several items.
func Users(r *Request) (any, error) {
	all, err := askMasters(r, r.usersOn)
	all = slices.DeleteFunc(all, func(u user) bool { return !contains(u.Name, r.query.Get("q")) })
	all = combine(all, user.compare, func(sum *user, u user) { sum.Brokers = append(sum.Brokers, u.Brokers...) })
	return pageOf(r, all, nil), err
}

func (r *Request) usersOn(b admin.Server) (all []user, _ error) {
	users, err := r.session.Users(r.Context(), b, nil)
	// This broker runs without ACL 2.0, and so has no users to list.
	if admin.IsUnsupported(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	permissions, err := r.session.Permissions(r.Context(), b, nil)
	if err != nil {
		return nil, err
	}
	policies := map[string][]string{}
	for _, p := range permissions {
		policies[p.User] = append(policies[p.User], describe(p))
	}
	for _, u := range users {
		all = append(all, user{u.Username, u.UserType, u.UserStatus, policies[u.Username], []string{b.Name}})
	}
	return all, nil
}

func describe(p admin.Permission) string {
	text := fmt.Sprintf("%s %s on %s", p.Decision, strings.Join(p.Actions, ", "), p.Resource)
	if len(p.SourceIPs) > 0 {
		text += " from " + strings.Join(p.SourceIPs, ", ")
	}
	if p.Policy != wire.PolicyCustom {
		text += ", by default"
	}
	return text
}

type quota struct {
	wire.Quota
	Brokers []string `json:"brokers"` // the brokers that have exactly this quota
}

// Quotas lists the quotas. One that differs between brokers has several items.
func Quotas(r *Request) (any, error) {
	all, err := askMasters(r, r.quotasOn)
	all = combine(all, quota.compare, func(sum *quota, q quota) { sum.Brokers = append(sum.Brokers, q.Brokers...) })
	return pageOf(r, all, nil), err
}

func (q quota) compare(other quota) int {
	return cmp.Or(cmp.Compare(q.Subject, other.Subject),
		cmp.Compare(q.ProduceMessages, other.ProduceMessages), cmp.Compare(q.ProduceBytes, other.ProduceBytes),
		cmp.Compare(q.ConsumeMessages, other.ConsumeMessages), cmp.Compare(q.ConsumeBytes, other.ConsumeBytes))
}

func (r *Request) quotasOn(b admin.Server) (all []quota, _ error) {
	var list wire.QuotaList
	err := r.session.Get(r.Context(), b, wire.RequestListQuotas, nil, &list)
	for _, q := range list.Quotas {
		all = append(all, quota{q, []string{b.Name}})
	}
	return all, err
}

// askMasters is view.gather for a list that an admin request returns.
func askMasters[T any](r *Request, ask func(admin.Server) ([]T, error)) ([]T, error) {
	masters, err := r.session.Brokers(r.Context())
	if err != nil {
		return nil, err
	}
	masters = masters[:min(len(masters), nodesMax)]
	parts := make([][]T, len(masters))
	failures := make([]error, len(masters))
	eachOf(masters, func(i int, b admin.Server) { parts[i], failures[i] = ask(b) })
	for i, err := range failures {
		if err != nil {
			r.note("%s is missing: %v", masters[i].Name, err)
		}
	}
	return slices.Concat(parts...), nil
}
