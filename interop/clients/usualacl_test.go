//go:build integration

package clients

import (
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// innerUser is in the usual files for ACL 2.0, even in those for a single broker.
const innerUser = `{"accessKey":"root","secretKey":"root-secret"}`

// The broker has no node identity, so it cannot verify the name server.
func TestUsualACLFileRegistersWithASeparateNameServer(t *testing.T) {
	t.Parallel()
	nameServers := map[string]func(*testing.T) string{
		"Apache":    startApacheNameServer,
		"peregrine": func(t *testing.T) string { return interop.StartNameServer(t) },
	}
	for name, start := range nameServers {
		t.Run(name, func(t *testing.T) {
			nameServer := start(t)
			usual := map[string]string{"namesrvAddr": nameServer, "peregrine.namesrvListen": "off",
				"innerClientAuthenticationCredentials": innerUser, "brokerName": "usual"}
			startWithACL(t, usual)

			// This broker lists a server of Apache RocketMQ, but not its name server.
			listing := maps.Clone(usual)
			listing["brokerName"] = "listing"
			listing["peregrine.apachePeers"] = "192.0.2.1"
			startWithACL(t, listing)
			interop.AwaitRoute(t, nameServer, interop.TemplateTopic, map[string]int32{"usual": 7, "listing": 7})
		})
	}
}

func startApacheNameServer(t *testing.T) (addr string) {
	classPath := interop.Need(t, "acl", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	ports, err := interop.NewBrokerPorts()
	interop.Must(t, err)
	apache := &interop.Apache{Options: interop.ApacheOptions{ClassPath: classPath, Dir: t.TempDir()}, Ports: ports}
	interop.Must(t, apache.StartNameServer())
	t.Cleanup(apache.NameServerProcess.Kill)
	interop.Must(t, interop.Retry(interop.ApacheStartMax, func() error {
		_, err := interop.Call(apache.NameServer(), int(wire.RequestGetBrokerClusterInfo), nil, nil)
		return err
	}))
	return apache.NameServer()
}

func TestProxyThatNoBrokerWouldAcceptDoesNotStart(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	for _, settings := range []string{`{"innerClientAuthenticationCredentials":"{\"accessKey\":\"a\",\"secretKey\":\"b\"}"}`,
		`{"authenticationEnabled":true}`} {
		file := filepath.Join(t.TempDir(), "rmq-proxy.json")
		interop.Must(t, os.WriteFile(file, []byte(settings), 0o600))
		line := interop.FailedStart(t, nil, 2, "proxy", "-n", "127.0.0.1:1", "--bind", interop.Loopback, "--http", "off", "-pc", file)
		if !strings.Contains(line, "peregrine.clusterSecret") {
			t.Errorf("%s: the error does not name the cluster secret: %s", settings, line)
		}
	}
}
