//go:build full

package tools

import (
	"syscall"
	"testing"

	"peregrine/interop"
)

func TestCommandLineAgainstApache(t *testing.T) {
	t.Parallel()
	apache, err := interop.StartTestApache(t.TempDir(), nil)
	interop.Must(t, err)
	defer apache.Stop(syscall.SIGKILL)
	testCommandLine(t, apache)
	testCommandLineTools(t, apache)
}
