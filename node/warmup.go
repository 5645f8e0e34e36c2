package node

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/node/namesrv"
	"peregrine/perf"
	"peregrine/wire"
	"peregrine/wire/client"
)

// How a node of a cluster becomes ready
//
// A rolling restart stops the next node as soon as this one is ready. So by then it must be able to
// stand in for that one, as a name server, as a controller and as a member of the SyncStateSet.
//
// Its name server starts empty, and a client would keep a partial route for 30 s. Until all masters
// that the other name servers list have registered, it takes its routes from one of those.

const (
	// warmUpMax is how long a name server that has just started waits for all masters to register.
	// It exceeds the 30 s after which Apache's brokers register again.
	warmUpMax = 35 * time.Second
	// peerTimeout limits a request to another name server.
	peerTimeout = time.Second
	// The pause between two checks of a node that joins or leaves doubles from pollMin to pollMax.
	pollMin = 20 * time.Millisecond
	pollMax = 250 * time.Millisecond
)

// warmUp gets routes from other name servers for an embedded one that has just started.
type warmUp struct {
	local    *namesrv.Server
	pool     *client.Pool
	surveyed chan struct{}          // closed once source is set
	source   atomic.Pointer[string] // the address of a name server that knows more, or ""
}

// beginWarmUp makes the embedded name server, which starts empty, take its routes from the other
// name servers. It must precede the opening of the name server's port. awaitJoined ends it.
func (n *Node) beginWarmUp() {
	pool := client.NewPool(client.PoolOptions{Security: n.security.ForNodes(), Timeout: peerTimeout})
	n.warmUp = &warmUp{local: n.namesrv, pool: pool, surveyed: make(chan struct{})}
	n.namesrv.BeginWarmUp(n.cfg.BrokerName, n.warmUp.route)
}

func (w *warmUp) get(ctx context.Context, addr string, code wire.RequestCode, header, result any) error {
	conn, err := w.pool.Get(ctx, addr)
	if err != nil {
		return err
	}
	response, err := conn.Call(ctx, code, header, nil)
	if err != nil {
		return err
	}
	return wire.DecodeBody(response.Body, result)
}

// route asks another name server for the route of a topic, while the local name server still lacks
// some masters. It returns nil if no other name server knows more, or the topic does not exist
// there. It is a namesrv.RouteSource.
func (w *warmUp) route(topic string) (*wire.TopicRouteData, error) {
	ctx, cancel := context.WithTimeout(context.Background(), peerTimeout)
	defer cancel()
	if !loop.Wait(ctx, w.surveyed) {
		return nil, ctx.Err()
	}
	source := *w.source.Load()
	if source == "" {
		return nil, nil
	}
	route := new(wire.TopicRouteData)
	err := w.get(ctx, source, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: topic, Relayed: true}, route)
	if rejection, ok := errors.AsType[*client.ResponseError](err); ok && rejection.Code == wire.ResponseTopicNotExist {
		return nil, nil
	}
	return route, err
}

// survey returns the first of peers to list a master that the local name server lacks, or "".
func (w *warmUp) survey(ctx context.Context, peers []string) string {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	var source string
	var first sync.Once
	var askers sync.WaitGroup
	for _, addr := range peers {
		askers.Go(func() {
			if w.knowsMore(ctx, addr) {
				first.Do(func() { source = addr })
				cancel()
			}
		})
	}
	askers.Wait()
	return source
}

func (w *warmUp) knowsMore(ctx context.Context, peer string) bool {
	var info wire.ClusterInfo
	if w.get(ctx, peer, wire.RequestGetBrokerClusterInfo, nil, &info) != nil {
		return false
	}
	for name, data := range info.BrokerAddrTable {
		if data.BrokerAddrs[0] != "" && !w.hasMaster(name) {
			return true
		}
	}
	return false
}

func (w *warmUp) hasMaster(broker string) bool {
	addr, _ := w.local.MasterOf(broker)
	return addr != ""
}

// peerNameServers returns the addresses of the name servers in namesrvAddr.
func (n *Node) peerNameServers(ctx context.Context) (addrs []string) {
	cfg := n.live.Get()
	names := slices.DeleteFunc(cfg.NameServers(), cfg.IsEmbeddedNamesrv)
	if !cfg.FetchNameSrvAddrByDnsLookup {
		return names
	}
	for _, name := range names {
		host, port, _ := net.SplitHostPort(name)
		ips, _ := net.DefaultResolver.LookupHost(ctx, host) // the registrar logs a failure
		for _, ip := range ips {
			addrs = append(addrs, net.JoinHostPort(ip, port))
		}
	}
	return addrs
}

// awaitRoutes returns when every master that the other name servers list has registered with the
// embedded name server, or after warmUpMax. Until then, the embedded name server relays the routes
// of another.
func (n *Node) awaitRoutes(ctx context.Context) {
	w := n.warmUp
	defer w.local.EndWarmUp()
	deadline := time.Now().Add(warmUpMax)
	for poll := (loop.Backoff{Min: pollMin, Max: pollMax}); ctx.Err() == nil; poll.Sleep(ctx) {
		source := w.survey(ctx, n.peerNameServers(ctx))
		if w.source.Swap(&source) == nil {
			close(w.surveyed)
		}
		if source == "" && w.hasMaster(n.cfg.BrokerName) {
			return
		}
		if time.Now().After(deadline) {
			n.logger.Warn("not all masters have registered with this name server", "hint", "list it in the namesrvAddr of every broker")
			return
		}
	}
}

// awaitJoined keeps a node in controller mode from being ready until it has joined its cluster. It
// does so once: a replica that later falls behind can still pass requests on.
func (n *Node) awaitJoined(ctx context.Context) {
	if n.warmUp != nil {
		n.awaitRoutes(ctx)
		defer n.warmUp.pool.Close()
		// Deferred calls run in reverse, so this lets the route requests that are still being
		// relayed finish before the pool is closed.
		defer loop.Sleep(ctx, peerTimeout)
	}
	for poll := (loop.Backoff{Min: pollMin, Max: pollMax}); ctx.Err() == nil; poll.Sleep(ctx) {
		switch c := n.controller.running.Load(); {
		case c != nil && c.Status().LeaderID == "" && !c.IsNonvoter():
			n.setJoining("this node's controller knows no leader")
		case !n.cfg.AsyncLearner && !n.manager.InSyncStateSet():
			n.setJoining("this replica is not in the SyncStateSet yet")
			// Ask the controller again, because it does not notify a slave of a new SyncStateSet.
			n.manager.Refresh()
		default:
			n.joining.Store(nil)
			return
		}
	}
}

func (n *Node) setJoining(reason string) {
	n.joining.Store(&perf.Readiness{Code: "joining", Reason: reason, Percent: -1})
}
