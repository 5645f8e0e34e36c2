//go:build integration

package tools

import (
	"testing"

	"peregrine/interop"
)

func TestAGroupThatHasNeverRunHasALagAndACause(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	c := interop.StartTwoBrokers(t)
	c.OK("topic create backlog -q 1")
	c.Becomes("topic describe backlog", "messages", "0")
	interop.AwaitRoute(t, c.Namesrv, "backlog", map[string]int32{"p1": 6, "p2": 6})
	c.OK("produce backlog m --spread -c 4")
	c.Fails("group create idle --topic misspelled", "does not exist")
	c.Fails("group why idle", "does not exist")
	c.OK("group create idle --topic backlog")
	c.Becomes("group why idle", "lag,members", "4,0")

	// Naming the topic again must not rewind the group.
	c.OK("consume backlog -g idle -c 1 -b p1")
	c.OK("consume backlog -g idle -c 1 -b p2")
	c.OK("group update idle --topic backlog")
	c.Is("group why idle", "lag", "2")

	// Both brokers find this, and it is said once.
	c.OK("group update idle --paused")
	c.Fails("health --max-disk 100 --group idle", `1 check failed; group idle: The group is disabled`)
}
