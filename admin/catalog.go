package admin

import (
	"context"
	"slices"

	"peregrine/internal/catalog"
	"peregrine/wire"
)

// CatalogStatus returns the broker names that the controllers of b know, and which of them follow
// the catalog. It is empty unless those controllers are peregrine's.
func (c *Client) CatalogStatus(ctx context.Context, b Server) (status catalog.Status, _ error) {
	err := c.GetOptional(ctx, b, wire.RequestGetCatalogStatus, nil, &status)
	// A client that may only produce and consume, such as one with a public address, is denied this
	// request. Its commands must still work.
	if IsUnsupported(err) || IsDenied(err) {
		return status, nil
	}
	return status, err
}

// CompareWithCatalog returns the differences between a replica and the cluster's catalog. The
// result is empty if there is no catalog.
func (c *Client) CompareWithCatalog(ctx context.Context, b Server) (comparison catalog.Comparison, _ error) {
	status, err := c.CatalogStatus(ctx, b)
	if err != nil || len(status.Members) == 0 {
		return comparison, err
	}
	err = c.Get(ctx, b, wire.RequestCompareWithCatalog, nil, &comparison)
	return comparison, err
}

// deleteEverywhere calls remove for each broker. forCluster is the value for
// wire.ScopeHeader.Cluster, which makes a deletion apply to all members of the broker's catalog. It
// is set only for the first member of each catalog: one such request is enough, and every further
// request would make all members delete again.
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
		return c.perform(ctx, b, wire.RequestDeleteSubscriptionGroup, h, nil)
	})
}
