//go:build integration

// Package storage tests what the binary keeps on disk: across kill -9, in the object storage tier,
// and when a store passes between peregrine and Apache RocketMQ. Run it with "make test-storage".
package storage

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
