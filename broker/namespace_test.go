package broker_test

import (
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// slowCatalog makes each change wait, as the controllers may.
type slowCatalog struct{ log *statelog.Log }

func (slowCatalog) Topic(string) []byte { return nil }

func (c slowCatalog) Change(by account.ID, _ statelog.TableID, _ []string, plan statelog.Plan) *wire.Error {
	time.Sleep(time.Minute)
	return c.log.ChangeFor(by, plan)
}

func TestShutdownWaitsForTheClaimOfANamespace(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t)
		b.Connect().CreateTopic("T", 1)
		topics := b.Parts().Topics
		b.Parts().State.Share(slowCatalog{b.Parts().State})
		testutil.Must(t, topics.CheckNamespace(topics.Find("T"), []byte("first")).OrNil())

		b.Restart(b.Disk)
		testutil.Equal(t, "the namespace after a restart", b.Parts().Topics.Find("T").Config().Attributes["namespace"], "first")
	})
}
