package console

import (
	"net/url"
	"slices"
	"strings"

	"peregrine/admin"
	"peregrine/broker/tables/acl"
	"peregrine/wire"
)

// permissionsView has the permissions that the user lacks on this node for the parameter action, as
// in "Update on Group:billing".
var permissionsView = view[string]{"permissions", func(l *local) (p part[string]) {
	a, exists := actions[l.query.Get("action")]
	if !exists {
		return p
	}
	code := a.request
	if code == wire.RequestInvokeBrokerToResetOffset && !l.view.Config().UseServerSideResetOffset {
		code = wire.RequestUpdateConsumerOffset // a seek then commits the offsets as a consumer does
	}
	var resources []acl.Resource
	if a.onGroup {
		resources = append(resources, acl.Group([]byte(l.query.Get("group"))))
	}
	for _, name := range l.query["topic"] {
		if a.onTopics && admin.LegalName(name) {
			resources = append(resources, acl.Topic([]byte(name)))
		}
	}
	need, _, _ := strings.Cut(code.Row().Need, " ")
	for _, resource := range resources {
		if !l.rights.call.MayRequest(code, resource) {
			p.Items = append(p.Items, strings.ReplaceAll(need, "/", " or ")+" on "+resource.String())
		}
	}
	return p
}}

// checkPermission fails if a broker would deny the change, so that the user is not asked to confirm
// it. It asks each broker, because their policies may differ. It passes over a broker that cannot
// tell, such as an older release; every broker checks the change itself in any case.
func (r *Request) checkPermission(run *changeRun) error {
	if r.user == "" {
		return nil
	}
	var nodes []admin.Node
	for _, b := range run.brokers {
		nodes = append(nodes, admin.Node{Broker: b.Name, Addr: b.Addr})
	}
	if nodes == nil {
		nodes = r.masters()
	}
	asking := *r
	asking.query = url.Values{"action": {r.PathValue("action")}, "group": {run.Group},
		"topic": slices.Compact(slices.Sorted(slices.Values(run.topics)))}
	for _, node := range nodes {
		if p, err := permissionsView.of(&asking, node); err == nil && len(p.Items) > 0 {
			return forbidden(`user %s has no permission for this change on %s: it lacks %.400s; `+
				`an administrator can give that with "peregrine acl grant"`, r.user, node.Broker, strings.Join(p.Items, " and "))
		}
	}
	return nil
}
