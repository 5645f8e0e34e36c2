package services

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// withACLOfApache is WithACL without the keys that "peregrine security init" adds.
func withACLOfApache(settings ...string) Option {
	return Combine(WithACL(), With("peregrine.listingsNeedUser=false", "cleanFileForciblyEnable=true"), With(settings...))
}

func TestAUserMayWriteUntilForcedCleaningBegins(t *testing.T) {
	t.Parallel()
	for _, isolation := range []string{"peregrine.listingsNeedUser=false", "peregrine.listingsNeedUser=true"} {
		disk := faultfs.New()
		disk.SetCapacity(24<<20, 0)
		b := Start(t, OnDisk(disk), withACLOfApache(isolation, "mappedFileSizeCommitLog=1048576", "cleanResourceInterval=100"))
		c := b.AddUser("u", "Allow Topic:T Pub")
		for b.Store.MinPhy() == 0 {
			// This producer is faster than the cleaning, so the disk can be full for a moment.
			testutil.Eventually(t, "a send", func() bool {
				response := c.Send(SendHeader("T", 0, ""), make([]byte, 200<<10))
				if strings.Contains(string(response.Remark), "[QUOTA]") {
					t.Fatalf("with %s, after %d bytes: %s", isolation, b.Store.Wrote(), response.Remark)
				}
				return response.Code == 0 || b.Store.MinPhy() > 0
			})
		}
	}
}

func TestOneUserMayHoldAllPops(t *testing.T) {
	t.Parallel()
	b := Start(t, withACLOfApache("maxPopPollingSize=32"))
	c := b.AddUser("u", "Allow Topic:T Sub", "Allow Group:G Sub")
	for held := range int64(32) {
		c.BeginPop(b, PopHeader("G", "T", 60_000), held+1)
	}
}

func TestOneUserMayHaveAsMuchMemoryAsAllClients(t *testing.T) {
	t.Parallel()
	ledgers := frontend.Limits{}.NewLedgers(&config.Config{AccessConfig: config.AccessConfig{AclEnable: true}})
	for _, kind := range []budget.Kind{budget.HeldPulls, budget.Topics} {
		pool := ledgers.Open(kind)
		testutil.Equal(t, fmt.Sprint("the room for ", kind), pool.Room(account.User("u")), pool.Room(account.None))
	}
}

func TestOneUserMayHaveAllLiteSubscriptions(t *testing.T) {
	t.Parallel()
	b := Start(t, WithLightQueues(), withACLOfApache("maxLiteSubscriptionCount=32"))
	b.Admin.CreateParent()
	b.Admin.BindGroup("G")
	c := LiteConsumer{Client: b.AddUser("u", "Allow Topic:P Sub", "Allow Group:G Sub"), Broker: b, Group: "G", ID: "c"}
	c.Subscribe(ManyNames("l", 32))
}

func TestOneUserMayHaveAllLightQueues(t *testing.T) {
	t.Parallel()
	b := Start(t, WithLightQueues(), withACLOfApache("enableLmqQuota=true", "maxLmqConsumeQueueNum=32"))
	c := b.AddUser("u", "Allow Topic:* Pub")
	for i := range 32 {
		c.MustSend(SendHeader("T", 0, fmt.Sprint("INNER_MULTI_DISPATCH\x01%LMQ%", i, "\x02")), []byte("a"))
	}
}

// mqadmin -c sends a change to the master and to each slave, which forwards it.
func TestRepeatedChangesOfAUserSucceed(t *testing.T) {
	t.Parallel()
	b := Start(t, withACLOfApache())
	b.AddUser("u", "Allow Topic:T Pub")
	h := wire.UserRequestHeader{Username: "u"}
	b.Admin.MustCall(wire.RequestAuthCreateUser, h, `{"password":"u-secret"}`)
	b.Admin.ExpectReply(Denied, wire.RequestAuthCreateUser, h, `{"password":"another-secret"}`)
	for range 2 {
		b.Admin.MustCall(wire.RequestAuthDeleteACL, wire.DeleteACLRequestHeader{Subject: "User:u"}, "")
	}
}
