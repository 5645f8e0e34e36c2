package console

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"net/url"
	"reflect"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"peregrine/admin"
	"peregrine/broker"
	"peregrine/broker/tables/acl"
	"peregrine/wire"
)

// part is what one node adds to a list.
type part[T any] struct {
	Items   array[T] `json:"items"`
	LeftOut int      `json:"leftOut,omitempty"` // see page
	Cut     int      `json:"cut,omitempty"`     // items that did not fit into a response
	Problem string   `json:"problem,omitempty"` // why else items are missing
}

// array is a slice in another node's response. Into a plain slice, encoding/json would decode
// "[{},{},...]" at up to a hundred times its size.
type array[T any] []T

// UnmarshalJSON fails once the elements take more than memoryPerByteMax times the size of text.
func (a *array[T]) UnmarshalJSON(text []byte) error {
	decoder := json.NewDecoder(bytes.NewReader(text))
	if first, _ := decoder.Token(); first != nil && first != json.Delim('[') {
		return errors.New("expected an array")
	}
	most := memoryPerByteMax*len(text)/int(reflect.TypeFor[T]().Size()) + 1
	*a = array[T]{}
	for decoder.More() {
		if len(*a) == most {
			return errors.New("too many elements")
		}
		var item T
		if err := decoder.Decode(&item); err != nil {
			return err
		}
		*a = append(*a, item)
	}
	return nil
}

// view computes a node's part of a list. The node that serves the page calls it for itself, and
// sends GET_CONSOLE_VIEW to the others.
type view[T any] struct {
	name    string
	compute func(*local) part[T]
}

// encode returns the body of the response to GET_CONSOLE_VIEW.
func (v view[T]) encode(l *local) ([]byte, error) {
	p := v.compute(l)
	sent := part[json.RawMessage]{LeftOut: p.LeftOut, Problem: p.Problem}
	for size := 0; len(sent.Items) < len(p.Items) && size < partBytesMax; {
		item, err := json.Marshal(p.Items[len(sent.Items)])
		if err != nil {
			return nil, err
		}
		sent.Items = append(sent.Items, item)
		size += len(item)
	}
	sent.Cut = len(p.Items) - len(sent.Items)
	return json.Marshal(sent)
}

var encoders = map[string]func(*local) ([]byte, error){
	overviewView.name: overviewView.encode, topicsView.name: topicsView.encode, settingsView.name: settingsView.encode,
	queuesView.name: queuesView.encode, groupsView.name: groupsView.encode, subscriptionsView.name: subscriptionsView.encode,
	offsetsView.name: offsetsView.encode, connectionsView.name: connectionsView.encode, trendView.name: trendView.encode,
	groupSettingsView.name: groupSettingsView.encode, liteTopicsView.name: liteTopicsView.encode, diagnosisView.name: diagnosisView.encode,
	permissionsView.name: permissionsView.encode,
}

// View serves GET_CONSOLE_VIEW for b, which has authenticated the caller.
func (c *Console) View(b *broker.Broker, h wire.ConsoleViewRequestHeader, caller *acl.Call) ([]byte, error) {
	query, err := url.ParseQuery(h.Query)
	if err != nil || encoders[h.View] == nil {
		return nil, invalid("the web console has no view %.40q with this query", h.View)
	}
	return encoders[h.View](c.local(b, query, rightsOf(caller)))
}

// of returns the part of one node. It is safe for concurrent use.
func (v view[T]) of(r *Request, node admin.Node) (p part[T], err error) {
	if node.Addr == r.self.Addr {
		err = r.console.withBroker(func(b *broker.Broker) { p = v.compute(r.console.local(b, r.query, r.rights)) })
		return p, err
	}
	err = r.session.View(r.Context(), node, wire.ConsoleViewRequestHeader{View: v.name, Query: r.query.Encode()}, &p)
	return p, err
}

// gather returns the items of all masters, by broker name. One that fails leaves a note.
func (v view[T]) gather(r *Request) (all []T) {
	if err := r.requireOwn(); err != nil {
		r.err = cmp.Or(r.err, err)
		return nil
	}
	masters := r.masters()
	parts := make([][]T, len(masters))
	var mu sync.Mutex // guards r and room
	room := gatheredMax
	eachOf(masters, func(i int, node admin.Node) {
		p, err := v.of(r, node)
		problem := "%s is missing: %v"
		standsIn := err != nil && node.Broker == r.self.Broker && node.Addr != r.self.Addr
		if standsIn {
			p, _ = v.of(r, r.self)
			problem = "%s is shown as this replica knows it, which may be outdated, because its master cannot be asked: %v"
		}
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			r.note(problem, node.Broker, err)
		}
		if err != nil && !standsIn {
			r.failed = append(r.failed, node.Broker)
		}
		if p.Problem != "" {
			r.note("%s: %.400s", node.Broker, p.Problem)
		}
		kept := min(len(p.Items), room)
		if cut := p.Cut + len(p.Items) - kept; cut > 0 {
			r.note("%d items of %s are missing; narrow the list with a filter", cut, node.Broker)
		}
		room -= kept
		parts[i] = append(parts[i], p.Items[:kept]...)
		r.leftOut += p.LeftOut
	})
	return slices.Concat(parts...)
}

// eachOf calls f for some nodes at a time.
func eachOf[T any](nodes []T, f func(int, T)) {
	var group errgroup.Group
	group.SetLimit(nodesAtOnce)
	for i, node := range nodes {
		group.Go(func() error {
			f(i, node)
			return nil
		})
	}
	_ = group.Wait()
}

// nodes returns the replicas of the cluster by broker name, each master first. This node is among
// them even if it is not registered.
func (r *Request) nodes() []admin.Node {
	nodes, err := r.session.Nodes(r.Context())
	if err != nil {
		r.note("other brokers are missing: %v", err)
	}
	if len(nodes) > nodesMax {
		r.note("only %d of %d nodes are shown", nodesMax, len(nodes))
		nodes = nodes[:nodesMax]
	}
	if r.selects(r.self.Broker) && !slices.ContainsFunc(nodes, func(n admin.Node) bool { return n.Addr == r.self.Addr }) {
		nodes = append(nodes, r.self)
		slices.SortStableFunc(nodes, func(a, b admin.Node) int { return cmp.Compare(a.Broker, b.Broker) })
	}
	return nodes
}

// masters returns the master of each broker name, or a slave if it has no master.
func (r *Request) masters() []admin.Node {
	return slices.CompactFunc(r.nodes(), func(a, b admin.Node) bool { return a.Broker == b.Broker })
}

// selects applies the parameter broker.
func (r *Request) selects(broker string) bool { return cmp.Or(r.query.Get("broker"), broker) == broker }

// combine sorts items, and adds up those that are equal. It overwrites items.
func combine[T any](items []T, compare func(a, b T) int, add func(sum *T, item T)) []T {
	slices.SortStableFunc(items, compare)
	sums := items[:0]
	for _, item := range items {
		if last := len(sums) - 1; last >= 0 && compare(sums[last], item) == 0 {
			add(&sums[last], item)
		} else {
			sums = append(sums, item)
		}
	}
	return sums
}
