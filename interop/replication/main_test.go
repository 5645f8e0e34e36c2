//go:build integration

// Package replication tests the replicas of one broker name and their controllers: failovers,
// partitions, and groups that include Apache RocketMQ. Run it with "make test-replication".
package replication

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
