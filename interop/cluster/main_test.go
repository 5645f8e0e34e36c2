//go:build integration

// Package cluster tests the operation of a cluster: growing, retiring, migrating, upgrading and
// locking it down, its catalog, the Helm chart and load balancers. Run it with "make test-cluster".
package cluster

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
