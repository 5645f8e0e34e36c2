//go:build full

// Package filesystems runs the binary on real file systems that lose power, fill up or freeze. Run
// it with "make test-filesystems".
package filesystems

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
