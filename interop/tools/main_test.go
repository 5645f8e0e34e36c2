//go:build integration

// Package tools tests what an administrator uses: the command line, Apache's mqadmin, the web
// console and the metrics. Run it with "make test-tools".
package tools

import (
	"testing"

	"peregrine/interop"
)

func TestMain(m *testing.M) { interop.Main(m) }
