//go:build integration

package interop

import "testing"

func TestAGroupThatHasNeverRunHasALagAndACause(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	c := twoBrokers(t)
	c.ok("topic create backlog -q 1")
	c.becomes("topic describe backlog", "messages", "0")
	awaitRoute(t, c.namesrv, "backlog", map[string]int32{"p1": 6, "p2": 6})
	c.ok("produce backlog m --spread -c 4")
	c.fails("group create idle --topic misspelled", "does not exist")
	c.fails("group why idle", "does not exist")
	c.ok("group create idle --topic backlog")
	c.becomes("group why idle", "lag,members", "4,0")

	// Naming the topic again must not rewind the group.
	c.ok("consume backlog -g idle -c 1 -b p1")
	c.ok("consume backlog -g idle -c 1 -b p2")
	c.ok("group update idle --topic backlog")
	c.is("group why idle", "lag", "2")

	// Both brokers find this, and it is said once.
	c.ok("group update idle --paused")
	c.fails("health --max-disk 100 --group idle", `1 check failed; group idle: The group is disabled`)
}
