//go:build full

package replication

import (
	"testing"

	"peregrine/interop"
)

func TestLeavingUnderApachesControllerAndNameServer(t *testing.T) {
	g, first, second := underApachesController(t, false, false)
	second.Start()
	g.AwaitInSync()
	defer watchRoutes(t, 1, g.NameServers...)()

	interop.Must(t, g.Elect(second))
	g.AwaitInSync()
	expectDrain(second, "--yes", 0, "is drained")
	expectMaster(g, first)
	expectDrain(second, "--undo", 0, "takes clients again")
	g.AwaitInSync()
	first.Stop()
	expectMaster(g, second)
	expectDrain(second, "--yes", 1, "no other replica stays")
}
