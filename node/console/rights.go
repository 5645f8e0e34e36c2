package console

import (
	"net/http"
	"net/netip"

	"peregrine/broker/tables/acl"
	"peregrine/perf"
)

// Need is the permission of the routes that show each user its own topics and groups, as in
// wire.SupportedCode.Need. It asks for a login, and leaves the resources to the handler.
const Need = "Get body"

// rights say what a user may see: with Get on the cluster everything, and otherwise the topics and
// groups on which it has Get. Each node applies its own policies to its part of a list.
type rights struct {
	call    *acl.Call
	cluster bool
}

// rightsOf takes nil for a broker without access control.
func rightsOf(call *acl.Call) rights { return rights{call, call.MayGetCluster()} }

// authenticate repeats the check of the route table, which keeps no result but the account.
func authenticate(users *acl.Table, r *http.Request) (rights, error) {
	if users == nil {
		return rightsOf(nil), nil
	}
	name, password, _ := r.BasicAuth()
	source, _ := netip.ParseAddrPort(r.RemoteAddr)
	call, err := users.Rule(r.Method+" "+r.URL.Path, r.URL.Path, Need).Caller(name, password, source, perf.Account(r))
	// The route table has just admitted this request, so the user must have been changed since.
	if err != nil {
		return rights{}, failure{http.StatusUnauthorized, "a valid username and password are required"}
	}
	return rightsOf(call), nil
}

func (r rights) topic(name string) bool { return r.cluster || r.call.MayGet([]byte(name)) }
func (r rights) group(name string) bool { return r.cluster || r.call.MayGetGroup([]byte(name)) }

// hides is a monitor.Hides.
func (r rights) hides(group, topic string) bool { return !r.cluster && !r.call.MaySee(group, topic) }

// requireOwn fails if the parameter topic or group names one that the user may not see. The answer
// is the same whether or not that exists.
func (r *Request) requireOwn() error {
	denied := ""
	if name := r.query.Get("topic"); name != "" && !r.rights.topic(name) {
		denied = "topic " + name
	}
	if name := r.query.Get("group"); name != "" && !r.rights.group(name) {
		denied = "group " + name
	}
	if denied == "" {
		return nil
	}
	return forbidden("user %s has no permission to see %.255s; it needs Get on that, or on the cluster", r.user, denied)
}
