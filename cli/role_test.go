package cli

import (
	"strings"
	"testing"

	"peregrine/internal/config"
)

func TestAContainerWithoutACommandGetsItsRole(t *testing.T) {
	for _, c := range []struct{ environ, volumes, want string }{
		{"", "", ""},
		{"", "/root/logs", "mqnamesrv"},
		{"", "/root/logs /root/store", ""},
		{"NAMESRV_ADDR=ns:9876", "/root/logs", ""},
		{"BROKER_NAME=b controllerAddr=c:9878", "/root/logs /root/store " + config.OperatorFile, "mqbroker"},
		{"controllerDLegerPeers=a-h:9878", "/root/logs /root/store", "mqcontroller"},
		{"SERVICE_TYPE=NameServer BROKER_ROLE=SLAVE", "", "mqnamesrv"},
		{"ROLE=web PEER=broker", "", ""},
		{"ROCKETMQ_ROLE=web", "", "invalid ROCKETMQ_ROLE"},
		{"ROLE=proxy RMQ_ROLE=broker", "", "ROLE and RMQ_ROLE name different roles"},
	} {
		got, err := container{strings.Fields(c.environ), strings.Fields(c.volumes)}.launcher(false)
		if err != nil && c.want != "" && strings.HasPrefix(err.Error(), c.want) {
			continue
		}
		if err != nil || got != c.want {
			t.Errorf("%+v: %q, %v", c, got, err)
		}
	}
}
