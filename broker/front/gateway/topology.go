package gateway

import (
	"cmp"
	"context"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/cluster"
	"peregrine/internal/account"
	"peregrine/internal/allowlist"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// topology caches what the name servers know about brokers and routes, because event loops cannot
// wait for a name server. It is kept up to date only while there are clients of gRPC or of the
// proxy's port.
type topology struct {
	gateway *Gateway
	latest  atomic.Pointer[view]
	wanted  loop.Signal // asks for a new view

	mu      sync.RWMutex // guards the fields below; leaf
	routes  map[string]*route
	fetches account.Shares
}

// view is an immutable list of the cluster's broker names. The broker name of this process is the
// first in all, shared and routed.
type view struct {
	cluster.View
	all    []string
	shared []string // those whose gRPC address is ours
	silent []string // those whose gRPC address is not known
	routed []string // those that a gRPC route may list, at any address
}

func (v *view) hasOthers() bool { return len(v.all) > 1 }

func (v *view) hasSameBrokers(other *view) bool {
	return slices.Equal(v.all, other.all) && slices.Equal(v.shared, other.shared) && slices.Equal(v.routed, other.routed)
}

func (v *view) isKnown() bool { return !v.Asked.IsZero() }

// hot: 0 allocs.
func (t *topology) view() *view { return t.latest.Load() }

func (t *topology) run(ctx context.Context) {
	g := t.gateway
	var refresh <-chan time.Time
	for {
		ageMax := time.Duration(0)
		select {
		case <-ctx.Done():
			return
		case <-t.wanted:
		case <-refresh:
			ageMax = cluster.ViewAgeMax / 2
		}
		refresh = nil
		if ageMax > 0 && g.counters.grpcConns.Load()+g.counters.proxyConns.Load() == 0 {
			t.forget()
			continue
		}
		t.publish(g.directory.View(ageMax), g.GRPCAddr())
		refresh = time.After(cluster.ViewAgeMax)
		loop.Sleep(ctx, viewGap)
	}
}

// forget makes the next request wait for a view, rather than use one that has grown old.
func (t *topology) forget() {
	t.publish(cluster.View{}, "")
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.routes)
}

func (t *topology) publish(known cluster.View, grpcAddr string) {
	g := t.gateway
	v := &view{View: known}
	if own := g.o.BrokerName; own != "" {
		v.all = []string{own}
		v.shared = []string{own}
		v.routed = []string{own}
	}
	endpoints := known.Endpoints(grpcAddr)
	for _, name := range slices.Sorted(maps.Keys(known.Brokers)) {
		v.all = append(v.all, name)
		// Keep a broker that does not answer in the list. Otherwise its lite topics would be hashed
		// to other brokers, and lose their order.
		if _, ok := endpoints[name]; ok || known.Brokers[name].Silent {
			v.routed = append(v.routed, name)
		}
		if addr, ok := endpoints[name]; ok && addr == grpcAddr {
			v.shared = append(v.shared, name)
		} else if known.Brokers[name].Silent {
			v.silent = append(v.silent, name)
		}
	}
	// If the list of brokers has changed, review all connections, because idle clients must be
	// registered with a new broker too. wakeLoops reviews only the connections that wait for
	// something.
	if old := t.latest.Swap(v); old != nil && !old.hasSameBrokers(v) {
		g.reviewAll()
	}
	t.wakeLoops()
}

func (t *topology) wakeLoops() {
	for _, l := range t.gateway.loops {
		l.post(l.reviewWaiting)
	}
}

// find looks up the broker name that a request names, and returns "" if the view lacks it. If
// isSure is false, the request must wait for a new view, because its client may have a later route
// than this node. A broker counts as unknown only in a view that was requested after arrived, the
// time at which the request began to wait. arrived is zero if it has not waited yet. If named is
// empty, isSure means that some broker is known.
//
// hot: 0 allocs.
func (t *topology) find(named []byte, arrived time.Time) (name string, isSure bool) {
	v := t.view()
	for _, name := range v.all {
		if name == string(named) {
			return name, true
		}
	}
	isSure = v.isKnown() && len(v.all) > 0 && (len(named) == 0 || (!arrived.IsZero() && !v.Asked.Before(arrived)))
	if !isSure {
		t.wanted.Notify()
	}
	return "", isSure
}

// topicRoute is immutable.
type topicRoute struct {
	wire.TopicRouteData
	// recent is QueueDatas plus the brokers that have dropped out of the route within the last
	// cluster.AbsenceMax.
	recent []wire.QueueData
	left   map[string]time.Time // when each of those brokers was first missing
	// mayBePublic means that a master has an address that may be meant for public clients.
	mayBePublic bool
}

// newTopicRoute returns the successor of old, which may be nil.
func newTopicRoute(data wire.TopicRouteData, old *topicRoute) *topicRoute {
	r := &topicRoute{TopicRouteData: data, recent: slices.Clone(data.QueueDatas), left: map[string]time.Time{}}
	if old == nil {
		return r
	}
	for _, q := range old.recent {
		left := cmp.Or(old.left[q.BrokerName], time.Now())
		isListed := slices.ContainsFunc(data.QueueDatas, func(listed wire.QueueData) bool { return listed.BrokerName == q.BrokerName })
		if !isListed && time.Since(left) < cluster.AbsenceMax {
			r.recent = append(r.recent, q)
			r.left[q.BrokerName] = left
		}
	}
	return r
}

// route is a topic's entry in the cache.
type route struct {
	data     *topicRoute // nil until a name server has responded
	asked    time.Time   // the start of the last finished request, even a failed one
	fetching bool
}

// route returns the queues of a topic, which are none if it does not exist, with each broker at the
// proxy's address. It returns nil if the request must wait. arrived is as for find.
//
// hot: 0 allocs for a topic that is in use.
func (t *topology) route(by account.ID, topic []byte, arrived time.Time) *topicRoute {
	if len(topic) == 0 || len(topic) > topicBytesMax {
		return &topicRoute{}
	}
	var r route
	t.mu.RLock()
	if cached := t.routes[string(topic)]; cached != nil {
		r = *cached
	}
	t.mu.RUnlock()

	// A cached route with queues may be used until it is stale. A route without queues is believed
	// only if it was fetched after the request arrived, because the topic may have been created
	// just before the request.
	age := time.Since(r.asked)
	hasRecentQueues := r.data != nil && len(r.data.QueueDatas) > 0 && age < routeStale
	askedSinceArrival := !arrived.IsZero() && !r.asked.Before(arrived)
	usable := hasRecentQueues || (r.data != nil && askedSinceArrival)
	needsFetch := age > routeFresh || (!usable && age >= reviewInterval)
	if !r.fetching && needsFetch {
		t.fetch(by, string(topic))
	}
	if !usable {
		return nil
	}
	return r.data
}

// fetch asks a name server for a route in the background, unless by has too many such requests.
func (t *topology) fetch(by account.ID, topic string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.routes[topic]
	if !t.fetches.Allows(by, 1) || (r != nil && r.fetching) || t.gateway.state.Load().stopping {
		return
	}
	if r == nil {
		// If the cache is full, evict a random route.
		for other := range t.routes {
			if len(t.routes) >= routesMax {
				delete(t.routes, other)
			}
			break
		}
		r = &route{}
		t.routes[topic] = r
	}
	r.fetching = true
	t.fetches.Add(by, 1)
	t.gateway.tasks.Go(func(ctx context.Context) { t.update(ctx, by, topic, r) })
}

// mayBePublic asks DNS only for a proxy that judges its clients by their addresses.
func (t *topology) mayBePublic(ctx context.Context, addr string) bool {
	return t.gateway.o.Security.Networks.ServesPublic() || allowlist.MayBePublic(ctx, net.DefaultResolver.LookupNetIP, addr)
}

// update fetches the route of a topic into r, and wakes the requests that wait for it. It keeps the
// old route if no name server responds.
func (t *topology) update(ctx context.Context, by account.ID, topic string, r *route) {
	defer t.wakeLoops()
	asked := time.Now()
	data, err := t.gateway.directory.Route(topic)
	mayBePublic := false
	for i, b := range data.BrokerDatas {
		mayBePublic = mayBePublic || t.mayBePublic(ctx, b.BrokerAddrs[0])
		// List the proxy's address as the master (id 0) even while a broker name in the view has no
		// master. Clients then keep sending, and the gateway holds their requests during the
		// election.
		id := int64(0)
		if b.BrokerAddrs[0] == "" && !slices.Contains(t.view().all, b.BrokerName) {
			id = 1
		}
		data.BrokerDatas[i].BrokerAddrs = map[int64]string{id: t.gateway.advertised.Load().proxy}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetches.Add(by, -1)
	r.fetching = false
	r.asked = asked
	if err == nil {
		r.data = newTopicRoute(data, r.data)
		r.data.mayBePublic = mayBePublic
	}
}
