package commands

import (
	"fmt"
	"testing"

	"peregrine/internal/testutil"
)

func TestStackLeavesOutTheListenersOfOtherGroups(t *testing.T) {
	const remoting, grpc = "10.0.0.1@7#1", "host@7@2@abc"
	for _, c := range []struct {
		thread, member string
		isShown        bool
	}{
		{"ConsumeMessageThread_billing_1", remoting, true},
		{"ConsumeMessageThread_billing_2_1", remoting, false},
		{"ConsumeMessageThread_a-group-with-a-long-name_1", remoting, false},
		{"ConsumeMessageThread_1", remoting, true},
		{"RocketmqMessageConsumption-2-17", remoting, false},
		{"RocketmqMessageConsumption-2-17", grpc, true},
		{"RocketmqMessageConsumption-7-17", grpc, false},
		{"ConsumeMessageThread_1", grpc, false},
	} {
		dump := fmt.Sprintf("%-40sTID: 9 STATE: WAITING\n%-40sService$ConsumeRequest.run(Service.java:1)\n\n", c.thread, c.thread)
		testutil.Equal(t, "showing "+c.thread+" for "+c.member, listenerThreads(dump, "billing", c.member) != "", c.isShown)
	}
}
