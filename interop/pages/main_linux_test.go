//go:build full

// Package pages runs the commands of the task pages in docs/ unchanged, on hosts that are made of
// namespaces. Run it with "make test-pages".
package pages

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
