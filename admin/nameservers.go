package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"peregrine/wire"
)

// Name servers do not talk to each other. A name server that has just started, or that some brokers
// cannot reach, still responds, but with only a part of the cluster. So if an answer lacks
// something, the client also asks the other name servers, and merges the answers by broker name.

// nameServerHistory is what a Client remembers from its earlier requests to the name servers.
type nameServerHistory struct {
	failed  sync.Map             // has the address of each name server whose last request has failed
	latest  atomic.Pointer[View] // nil until a name server has listed the brokers
	asksAll atomic.Bool          // an answer that looked complete has lacked a broker name
}

// askNameServers calls ask for one server after the other, until ask reports that it has enough. It
// fails only if all calls fail. A server that has failed before is asked only if no other server
// responds, so that a command waits only once for a name server that hangs.
func (c *Client) askNameServers(ctx context.Context, servers []Server, ask func(context.Context, Server) (enough bool, _ error)) error {
	defer c.dialAllSoon(servers).Stop()
	var working, failed []Server
	for _, server := range servers {
		if _, hasFailed := c.asked.failed.Load(server.Addr); hasFailed {
			failed = append(failed, server)
		} else {
			working = append(working, server)
		}
	}
	failure := errors.New("no name server address is set")
	for i, server := range append(working, failed...) {
		hasAnswer := failure == nil
		if hasAnswer && i >= len(working) {
			break
		}
		limited, cancel := ctx, func() {}
		if hasAnswer { // the command can go on without this server, so do not wait long
			limited, cancel = context.WithTimeout(ctx, c.dialer.wait)
		}
		enough, err := ask(limited, server)
		cancel()
		if err != nil {
			c.asked.failed.Store(server.Addr, true)
		} else {
			c.asked.failed.Delete(server.Addr)
		}
		if !hasAnswer {
			failure = err
		}
		if err == nil && enough {
			break
		}
	}
	return failure
}

// NameServerView asks only name servers, so a replica that hangs does not delay it. Down then has
// only the broker names that peregrine's name servers have seen leave. After Begin, it returns the
// view that Begin has taken. A broker that leaves during a change thus stays in the list and makes
// the change fail, instead of being skipped unnoticed.
func (c *Client) NameServerView(ctx context.Context) (View, error) {
	if c.intent != 0 {
		return c.view, nil
	}
	var current, outdated View
	err := c.askNameServers(ctx, c.NameServers(), func(ctx context.Context, server Server) (bool, error) {
		answer, err := c.viewOf(ctx, server)
		if err != nil {
			return false, err
		}
		if answer.isCutOff {
			outdated.merge(server, answer)
		} else {
			current.merge(server, answer)
		}
		hasBrokers := len(c.ReplicasOf(current.brokers())) > 0
		isComplete := hasBrokers && len(current.Down) == 0 && len(c.masterless(current)) == 0
		return isComplete && !c.asked.asksAll.Load(), nil
	})
	if err != nil {
		return View{}, err
	}
	if len(current.sources) == 0 && outdated.isCutOff {
		current = outdated
	}
	c.asked.latest.Store(&current)
	return current, nil
}

// viewOf returns what one name server knows.
func (c *Client) viewOf(ctx context.Context, server Server) (v View, _ error) {
	response, err := c.Call(ctx, server, wire.RequestGetBrokerClusterInfo, wire.DepartedHeader{Departed: "?"}, nil)
	if err != nil {
		return v, err
	}
	var h wire.DepartedHeader
	var departed map[string][]string
	if wire.DecodeHeader(response, &h) == nil && c.options.Broker == "" {
		_ = json.Unmarshal([]byte(h.Departed), &departed) // Apache RocketMQ has none
	}
	for cluster, names := range departed {
		if cmp.Or(c.options.Cluster, cluster) == cluster {
			v.Down = append(v.Down, names...)
		}
	}
	v.isCutOff = h.CutOff
	err = wire.DecodeBody(response.Body, &v.registered)
	return v, Malformed(server, err)
}

// merge adds the answer of a name server. For each broker name, the first answer with a master
// counts.
func (v *View) merge(server Server, answer View) {
	if v.registered.BrokerAddrTable == nil {
		v.registered.BrokerAddrTable = map[string]wire.BrokerData{}
	}
	hasAdded := false
	for name, data := range answer.registered.BrokerAddrTable {
		addsMaster := data.BrokerAddrs[0] != "" && v.lacksMaster(name)
		if addsMaster || !v.IsRegistered(name) {
			v.registered.BrokerAddrTable[name] = data
			hasAdded = true
		}
	}
	if hasAdded {
		v.sources = slices.Insert(v.sources, 0, server)
	}
	v.isCutOff = answer.isCutOff
	down := slices.DeleteFunc(append(v.Down, answer.Down...), v.IsRegistered)
	slices.Sort(down)
	v.Down = slices.Compact(down)
}

// lookUp sends a query to the name servers that have listed the brokers, and returns their answers.
// If those name servers do not know the topic, it tries the others. The first lookup of a Client
// also warns of the brokers that are down; see View.
func lookUp[T any](ctx context.Context, c *Client, code wire.RequestCode, header any) (answers []T, _ error) {
	if c.asked.latest.Load() == nil || !c.downReported.Load() {
		_, err := c.registeredBrokers(ctx)
		// A proxy's port answers only queries for routes, and refuses to list the brokers.
		servesOnlyRoutes := IsDenied(err) || IsUnsupported(err)
		if err != nil && !servesOnlyRoutes {
			return nil, err
		}
	}
	sources := c.latestView().sources
	others := slices.DeleteFunc(slices.Clone(c.NameServers()), func(s Server) bool { return slices.Contains(sources, s) })
	var noTopic error
	asked := 0
	err := c.askNameServers(ctx, slices.Concat(sources, others), func(ctx context.Context, server Server) (bool, error) {
		asked++
		var answer T
		switch err := c.Get(ctx, server, code, header, &answer); {
		case err == nil:
			answers = append(answers, answer)
		case RejectedWith(err, wire.ResponseTopicNotExist):
			noTopic = err
		default:
			return false, err
		}
		return len(answers) > 0 && asked >= len(sources), nil
	})
	if len(answers) == 0 {
		return nil, cmp.Or(err, noTopic)
	}
	return answers, nil
}

// latestView returns the last result of NameServerView, or an empty view. It sends no request.
func (c *Client) latestView() View { return *cmp.Or(c.asked.latest.Load(), &c.view) }

// LookupRoute returns the route of a topic on all clusters, and never creates the topic. If no name
// server knows the topic, the error is a Rejection with the code TOPIC_NOT_EXIST.
func (c *Client) LookupRoute(ctx context.Context, topic string) (wire.TopicRouteData, error) {
	h := wire.GetRouteInfoRequestHeader{Topic: topic, NoCreate: true}
	answers, err := lookUp[wire.TopicRouteData](ctx, c, wire.RequestGetRouteInfoByTopic, h)
	if err != nil {
		return wire.TopicRouteData{}, err
	}
	route := answers[0]
	for _, answer := range answers[1:] {
		at := map[string]int{}
		for i, b := range route.BrokerDatas {
			at[b.BrokerName] = i
		}
		for _, b := range answer.BrokerDatas {
			if i, isKnown := at[b.BrokerName]; !isKnown {
				route.BrokerDatas = append(route.BrokerDatas, b)
			} else if route.BrokerDatas[i].BrokerAddrs[0] == "" {
				route.BrokerDatas[i] = b
			}
		}
		for _, q := range answer.QueueDatas {
			if _, isKnown := at[q.BrokerName]; !isKnown {
				route.QueueDatas = append(route.QueueDatas, q)
			}
		}
	}
	return route, nil
}
