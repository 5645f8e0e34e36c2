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
	Absent  []string // sorted; a controller or peregrine's name server knows them, but they are down
	Members []string // those that follow a catalog, whether absent or not
	failure error    // no broker of some cluster has responded
}

// TakeCensus must precede a change, because a broker that returns during that may have missed it.
// It fails only if no name server responds.
func (c *Client) TakeCensus(ctx context.Context) (census Census, _ error) {
	info, departed, err := c.registeredAndDeparted(ctx)
	if err != nil {
		return census, err
	}
	asked := map[string]error{} // the last result for each cluster
	for _, b := range c.ReplicasOf(slices.Collect(maps.Values(info.BrokerAddrTable))) {
		if err, wasAsked := asked[b.Cluster]; wasAsked && err == nil {
			continue
		}
		status, err := c.CatalogStatus(ctx, b)
		asked[b.Cluster] = err
		if err != nil {
			continue
		}
		census.Members = append(census.Members, status.Members...)
		census.Absent = slices.Concat(census.Absent, status.Members, status.Others)
		// Unlike a name server, the controllers know when a name has been retired.
		if len(status.Members) == 0 {
			census.Absent = append(census.Absent, departed[b.Cluster]...)
		}
	}
	census.Absent = slices.DeleteFunc(census.Absent, func(name string) bool {
		_, isRegistered := info.BrokerAddrTable[name]
		return isRegistered || c.options.Broker != ""
	})
	slices.Sort(census.Absent)
	census.failure = cmp.Or(slices.Collect(maps.Values(asked))...)
	return census, nil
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
