package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestAProvidedFileThatIsNotReadStopsTheStart(t *testing.T) {
	const shipped = "../../deploy/rocketmq/conf/"
	dir := t.TempDir()
	for name, content := range map[string]string{"broker.conf": "deleteWhen=05", "mq.cfg": "brokerName=b\ncontrollerDLegerPeers=a-h:1",
		"namesrv.conf": "listenPort=1", "rmq-proxy.json": `{"grpcServerPort":1}`, "hosts": "127.0.0.1 localhost",
		"kvConfig.json": "{}", "namesrv.properties": "kvConfigPath=/x"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct {
		kind           FileKind
		read, provided string
		stops          bool
	}{
		{BrokerFile, "", "broker.conf", true},
		{BrokerFile, "", "mq.cfg", true},
		{BrokerFile, shipped + "broker.conf", "broker.conf", true},
		{BrokerFile, dir + "/mq.cfg", "broker.conf", false},
		{BrokerFile, "", "namesrv.conf", false},
		{BrokerFile, "", "hosts", false},
		{BrokerFile, "", "broker-missing.conf", false},
		{NamesrvFile, "", "namesrv.conf", true},
		{NamesrvFile, "", "broker.conf", false},
		{NamesrvFile, "", "namesrv.properties", false},
		{ControllerFile, "", "mq.cfg", false},
		{ProxyFile, shipped + "rmq-proxy.json", "rmq-proxy.json", true},
		{ProxyFile, dir + "/rmq-proxy.json", "rmq-proxy.json", false},
	} {
		err := c.kind.CheckUnread(c.read, []string{filepath.Join(dir, c.provided)})
		if (err != nil) != c.stops || (c.stops && !strings.Contains(err.Error(), "c "+filepath.Join(dir, c.provided))) {
			t.Errorf("reading %q beside %s: %v", c.read, c.provided, err)
		}
	}
}
