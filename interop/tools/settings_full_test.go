//go:build full

package tools

import (
	"net"
	"syscall"
	"testing"

	"peregrine/interop"
)

func TestMqadminFindsAGRPCGroup(t *testing.T) {
	interop.PeregrineOnly(t)
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "sdk", Values: interop.SDKSettings}, true).(*interop.Peregrine)
	interop.PrepareSDKScenarios(t, broker.Addr(), []string{"simple"})
	admin := interop.SigningMqadmin(t, "5.5.0", broker.NameServer())
	r := interop.JavaSDK(t).Start(t, broker, "", "endpoint="+broker.GRPCAddr(), "before=0", "simple")
	defer r.LogOnFailure()
	r.AwaitReady("simple")
	admin("", "consumerConnection -g simple", "JAVA", "CONSUME_ACTIVELY")
	admin("", "consumerProgress -g simple", "Diff Total")
	admin("", "consumerStatus -g simple", "#ClientId")
	interop.SendCompressed(t, broker.Addr(), "restart", 0x300) // which ends the scenario
	r.Finish()
}

// This is the recipe of Testcontainers, with Apache RocketMQ's name server.
func TestMqadminSetsAMappedAddress(t *testing.T) {
	interop.PeregrineOnly(t)
	apache, err := interop.StartTestApache(t.TempDir(), nil)
	interop.Must(t, err)
	defer apache.Stop(syscall.SIGKILL)
	_, addr := interop.LaunchBroker(t, "mapped", apache.NameServer())
	_, port, _ := net.SplitHostPort(interop.StartRelay(t, addr))
	admin := interop.SigningMqadmin(t, "5.5.0", apache.NameServer())
	interop.Must(t, interop.CreateTopic(addr, "Mapped", 1))
	for _, setting := range []string{"brokerIP1 -v localhost", "listenPort -v " + port, "flushDiskType -v ASYNC_FLUSH"} {
		admin("", "updateBrokerConfig -b "+addr+" -k "+setting, "success")
	}
	interop.AwaitRoute(t, apache.NameServer(), "Mapped", map[string]int32{"mapped": 6})
	admin("", "topicRoute -t Mapped", "localhost:"+port)
	admin("", "sendMessage -t Mapped -p body", "SEND_OK")
}
