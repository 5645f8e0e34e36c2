//go:build full || measure

// Package images tests the container image, the compose files and the Debian package with podman.
// Run it with "make test-images".
package images

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
