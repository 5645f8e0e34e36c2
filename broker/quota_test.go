package broker_test

import (
	"bytes"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestAStoreFromBeforeQuotasKeepsItsHistory(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk))
	history := b.Parts().State.History()
	b.Shutdown()
	_ = disk.Remove("/data/config/quotas.json")
	_ = disk.Remove("/data/config/quotas.json.bak")
	text, _ := sysio.ReadFile(disk, "/data/config/stateLog.json")
	overwrite(t, disk, "/data/config/stateLog.json", bytes.Replace(text, []byte(`"quotas",`), nil, 1))
	if got := Start(t, OnDisk(disk)).Parts().State.History(); got != history {
		t.Errorf("the history %s has become %s, so a slave would need a snapshot", history, got)
	}
}

// A receive has one of its connection's few turns when a worker finds that the quota is used up.
func TestReceivesThatAWorkerThrottlesReturnTheirTurn(t *testing.T) {
	t.Parallel()
	const rounds, atOnce = 3, 4
	b := Start(t, With("enablePropertyFilter=true", "peregrine.eventLoops=1"), WithACL())
	b.AddUser("u", "Allow * Pub,Sub")
	sdk := b.GRPCAs("c", "u", "u-secret")
	for range rounds*atOnce + 1 {
		m := NewMessage("T", "id")
		m.UserProperties = map[string]string{"text": LongText}
		sdk.Send(m)
	}
	request := ReceiveOf("T", "G")
	request.BatchSize = 1
	request.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: CostlyFilter}
	sdk.Receive(request, 1)
	for range rounds {
		b.Admin.SetQuota(Rates{Subject: "Topic:T", ConsumeBytes: PerSecond(int64(len(LongText)))})
		release := tenants{Broker: b, t: t}.blockWorkers(account.User("u"))
		before := b.Stats().Control
		var receives sync.WaitGroup
		for range atOnce {
			receives.Go(func() { sdk.Receive(request, 1) })
		}
		testutil.Eventually(t, "two receives with a turn", func() bool { return b.Stats().Control >= before+2 })
		release()
		testutil.Eventually(t, "the workers", b.Parts().Front.IsIdle)
		b.Admin.SetQuota(Rates{Subject: "Topic:T", ConsumeBytes: PerSecond(1e9)})
		receives.Wait()
	}
}
