//go:build integration

// Package clients runs unmodified Remoting clients and gRPC SDKs, and clients that misbehave,
// against the binary. Run it with "make test-clients".
package clients

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
