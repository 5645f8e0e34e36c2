package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"syscall"

	"peregrine/internal/catalog"
	"peregrine/wire"
)

// CatalogStatus returns the broker names under the controllers of b. It is empty unless those are
// peregrine's.
func (c *Client) CatalogStatus(ctx context.Context, b Server) (status catalog.Status, _ error) {
	err := c.GetOptional(ctx, b, wire.RequestGetCatalogStatus, nil, &status)
	// Older versions demand the right to update the cluster for a code that they do not know.
	if RejectedWith(err, wire.ResponseRequestCodeNotSupported) || IsDenied(err) {
		return status, nil
	}
	return status, err
}

// CompareWithCatalog returns what a replica has otherwise than its catalog, if it has one.
func (c *Client) CompareWithCatalog(ctx context.Context, b Server) (comparison catalog.Comparison, _ error) {
	status, err := c.CatalogStatus(ctx, b)
	if err != nil || len(status.Members) == 0 {
		return comparison, err
	}
	err = c.Get(ctx, b, wire.RequestCompareWithCatalog, nil, &comparison)
	return comparison, err
}

// deleteEverywhere calls remove for each broker, with the value of wire.ScopeHeader.Cluster. One
// such request is enough for a catalog, and each makes work for all its members.
func (c *Client) deleteEverywhere(ctx context.Context, brokers []Server, remove func(b Server, forCluster bool) error) error {
	var covered []string
	return c.Change(brokers, func(b Server) error {
		forCluster := c.options.Broker == "" && !slices.Contains(covered, b.Name)
		if forCluster && len(brokers) > 1 {
			if status, _ := c.CatalogStatus(ctx, b); slices.Contains(status.Members, b.Name) {
				covered = append(covered, status.Members...)
			}
		}
		return remove(b, forCluster)
	})
}

// RemoveGroup deletes a group with its offsets from the brokers, and from all that follow their
// catalog.
func (c *Client) RemoveGroup(ctx context.Context, brokers []Server, group string) error {
	return c.deleteEverywhere(ctx, brokers, func(b Server, forCluster bool) error {
		h := wire.DeleteSubscriptionGroupRequestHeader{GroupName: group, CleanOffset: true, Cluster: forCluster}
		_, err := c.Call(ctx, b, wire.RequestDeleteSubscriptionGroup, h, nil)
		return err
	})
}

// Census has the broker names of the selected clusters that a command cannot reach.
type Census struct {
	// Absent is sorted. A controller or peregrine's name server knows them, but they are down.
	Absent  []string
	Members []string // those that follow a catalog, whether absent or not
	// Unelected are not registered because they await their first master.
	Unelected []string

	registered *wire.ClusterInfo
	// silent has the addresses of the members' replicas that are registered but do not respond. A
	// name server lists a machine that has failed for two more minutes.
	silent  []string
	failure error // of another broker, if none of its cluster has responded
}

// reportedStatus is a replica's response to GET_CATALOG_STATUS.
type reportedStatus struct {
	Server
	catalog.Status
	err error
}

// TakeCensus must precede a change, because a broker that returns during that may have missed it.
// It fails only if no name server responds.
func (c *Client) TakeCensus(ctx context.Context) (census Census, _ error) {
	info, departed, err := c.registeredAndDeparted(ctx)
	if err != nil {
		return census, err
	}
	census.registered = &info
	reports, _ := Each(c.ReplicasOf(slices.Collect(maps.Values(info.BrokerAddrTable))), func(b Server) (reportedStatus, error) {
		status, err := c.CatalogStatus(ctx, b)
		return reportedStatus{b, status, err}, nil
	})
	byCluster := map[string][]reportedStatus{}
	for _, r := range reports {
		byCluster[r.Cluster] = append(byCluster[r.Cluster], r)
	}
	for cluster, list := range byCluster {
		census.addCluster(list, departed[cluster])
	}
	if c.options.Broker != "" {
		census.Absent = nil
		census.Unelected = nil
	}
	slices.Sort(census.Absent)
	census.Absent = slices.Compact(census.Absent)
	return census, nil
}

// AbsentNames returns, sorted, the names whose queues the routes leave out: Census.Absent and
// Census.Unelected. It fails if it cannot tell.
func (c *Client) AbsentNames(ctx context.Context) ([]string, error) {
	census, err := c.TakeCensus(ctx)
	names := slices.Concat(census.Absent, census.Unelected)
	slices.Sort(names)
	return slices.Compact(names), cmp.Or(err, census.failure)
}

// DepartedNames returns, sorted, those of AbsentNames that peregrine's name server has seen leave.
// It asks no broker, so a replica that hangs does not delay it.
func (c *Client) DepartedNames(ctx context.Context) (names []string, _ error) {
	if c.options.Broker != "" {
		return nil, nil
	}
	_, departed, err := c.registeredAndDeparted(ctx)
	for cluster, list := range departed {
		if cmp.Or(c.options.Cluster, cluster) == cluster {
			names = append(names, list...)
		}
	}
	slices.Sort(names)
	return names, err
}

func (c *Census) addCluster(reports []reportedStatus, departed []string) {
	if !slices.ContainsFunc(reports, func(r reportedStatus) bool { return r.err == nil }) {
		c.failure = reports[0].err
		return
	}
	// The controllers do not know a name that runs without them, and a name server forgets those
	// that left before its start.
	known := departed
	if i := slices.IndexFunc(reports, func(r reportedStatus) bool { return len(r.Members) > 0 }); i >= 0 {
		c.Members = append(c.Members, reports[i].Members...)
		known = slices.Concat(departed, reports[i].Members, reports[i].Others)
		for _, name := range reports[i].Unelected {
			if _, isRegistered := c.registered.BrokerAddrTable[name]; !isRegistered {
				c.Unelected = append(c.Unelected, name)
			}
		}
	}
	for _, r := range reports {
		if r.err != nil && slices.Contains(c.Members, r.Name) {
			c.silent = append(c.silent, r.Addr)
		} else {
			known = slices.DeleteFunc(known, func(name string) bool { return name == r.Name })
		}
	}
	c.Absent = append(c.Absent, known...)
}

// RelyOnCatalog makes the client do without the nodes that are down, as far as a catalog brings
// them up to date. With isShared, the first member that makes a change makes it for all. It must
// not be called concurrently with other methods.
func (c *Client) RelyOnCatalog(census Census, isShared bool) {
	c.registered = census.registered // a broker that leaves now must fail the command, not miss it
	if len(census.Members) == 0 {
		return
	}
	c.silent = census.silent
	if isShared {
		c.sharing = census.Members
	}
	// A name server that is not running has no routes to delete.
	running, _ := Each(c.NameServers(), func(s Server) ([]Server, error) {
		if _, err := c.connect(s); errors.Is(err, syscall.ECONNREFUSED) {
			return nil, nil
		}
		return []Server{s}, nil
	})
	c.options.NameServers = slices.Concat(running...)
}

// Shares reports whether a change that one of the brokers makes reaches all members of its catalog.
func (c *Client) Shares(brokers ...Server) bool {
	return slices.ContainsFunc(brokers, func(b Server) bool { return slices.Contains(c.sharing, b.Name) })
}

// CheckComplete fails if a broker name is down or awaits its first master. After a restore, the
// latter has topics too.
func (c Census) CheckComplete() error {
	if len(c.Absent) > 0 {
		return fmt.Errorf("broker %s is down, so its topics and groups are unknown; start it, "+
			`or run "peregrine cluster retire %[1]s --stopped" if it is gone for good`, c.Absent[0])
	}
	if len(c.Unelected) > 0 {
		return fmt.Errorf(`broker %s awaits its first election, so its topics and groups are unknown; see "peregrine controller status", `+
			`or run "peregrine cluster retire %[1]s --stopped" if it is gone for good`, c.Unelected[0])
	}
	return c.failure
}

// registeredAndDeparted asks the first name server that responds. departed is by cluster.
func (c *Client) registeredAndDeparted(ctx context.Context) (info wire.ClusterInfo, departed map[string][]string, _ error) {
	err := errors.New("there is no name server")
	for _, server := range c.NameServers() {
		var response *wire.Command
		response, err = c.Call(ctx, server, wire.RequestGetBrokerClusterInfo, wire.DepartedHeader{Departed: "?"}, nil)
		if err != nil {
			continue
		}
		var h wire.DepartedHeader
		if wire.DecodeHeader(response, &h) == nil {
			_ = json.Unmarshal([]byte(h.Departed), &departed) // Apache RocketMQ has none
		}
		return info, departed, Malformed(server, wire.DecodeBody(response.Body, &info))
	}
	return info, nil, err
}

// CheckReached fails if a change has missed a broker name. isShared says whether a catalog passes
// all of the change on.
func (c Census) CheckReached(isShared bool) error {
	if c.failure != nil {
		return fmt.Errorf("cannot tell whether the change has reached every broker: %w", c.failure)
	}
	missed := slices.DeleteFunc(slices.Clone(c.Absent), func(name string) bool { return isShared && slices.Contains(c.Members, name) })
	if len(missed) == 0 {
		return nil
	}
	return fmt.Errorf("the change has not reached what is down: %s; repeat the command when that is back, "+
		`or run "peregrine cluster retire NAME --stopped" if it is gone for good`, strings.Join(missed, ", "))
}
