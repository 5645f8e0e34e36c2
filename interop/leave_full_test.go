//go:build full

package interop

import "testing"

func TestLeavingUnderApachesControllerAndNameServer(t *testing.T) {
	g, first, second := underApachesController(t, false, false)
	second.start()
	g.awaitInSync()
	defer watchRoutes(t, 1, g.nameServers...)()

	must(t, g.elect(second))
	g.awaitInSync()
	second.expectDrain("--yes", 0, "is drained")
	g.expectMaster(first)
	second.expectDrain("--undo", 0, "takes clients again")
	g.awaitInSync()
	first.stop()
	g.expectMaster(second)
	second.expectDrain("--yes", 1, "no other replica stays")
}
