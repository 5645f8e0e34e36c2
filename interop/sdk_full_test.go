//go:build full

package interop

import (
	"maps"
	"strings"
	"testing"

	"peregrine/internal/tlsconfig/tlstest"
)

// These do not run in parallel with other suites, because the SDKs keep their timeouts of 3 s.
func TestJavaSDKWithDefaults(t *testing.T) {
	peregrineOnly(t)
	sdkSuite(t, javaClient("sdk", need(t, "sdk", bed.tools.SDKClassPath)))
}

func TestJavaSDKWithoutTLS(t *testing.T) {
	peregrineOnly(t)
	sdkSuiteWith(t, javaSDK(t), sdkSettings, []string{"tls=off"}, "push")
}

func TestGoSDK(t *testing.T) {
	peregrineOnly(t)
	c := goClient(need(t, "sdk", func() (string, error) { return bed.tools.goProgram("sdk/go", bed.dir) }))
	t.Run("TLS", func(t *testing.T) { sdkSuite(t, c, "push") })
	t.Run("plaintext", func(t *testing.T) { sdkSuiteWith(t, c, sdkSettings, []string{"tls=off"}, "push") })
}

func TestPythonSDK(t *testing.T) {
	peregrineOnly(t)
	withAndWithoutTLS(t, pythonClient(need(t, "sdk", func() (string, error) { return bed.tools.pythonProgram("sdk/python", "rocketmq") })))
}

func TestNodeSDK(t *testing.T) {
	peregrineOnly(t)
	withAndWithoutTLS(t, nodeClient(need(t, "sdk", func() (string, error) { return bed.tools.nodeProgram("sdk/node") })))
}

// withAndWithoutTLS runs the suite twice, for an SDK that has TLS off by default and then verifies
// the broker's certificate.
func withAndWithoutTLS(t *testing.T, c client) {
	t.Run("plaintext", func(t *testing.T) { sdkSuite(t, c) })
	t.Run("TLS", func(t *testing.T) {
		files, values := tlstest.NewAuthority(t).Issue("broker"), maps.Clone(sdkSettings)
		values["tlsCertPath"] = files.Cert
		values["tlsKeyPath"] = files.Key
		sdkSuiteWith(t, c, values, []string{"ca=" + files.CA})
	})
}

// A client that knows one broker uses both.
func TestJavaSDKInACluster(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	scenarios := []string{"push", "fifo", "transaction", "delay"}
	var brokers []*Peregrine
	for _, name := range []string{"a", "b"} {
		values := maps.Clone(sdkSettings)
		if values["brokerName"] = name; name == "b" {
			values["namesrvAddr"], values["peregrine.namesrvListen"] = brokers[0].NameServer(), "off"
		}
		brokers = append(brokers, startBroker(t, settings{name, values}, true).(*Peregrine))
		prepareSDKScenarios(t, brokers[len(brokers)-1].Addr(), scenarios)
	}
	for _, topic := range scenarios {
		awaitRoute(t, brokers[0].NameServer(), topic, map[string]int32{"a": 6, "b": 6})
	}
	r := javaSDK(t).start(t, brokers[1], "", append([]string{"endpoint=" + brokers[1].GRPCAddr()}, scenarios...)...)
	defer r.logOnFailure()
	r.finish()
	for _, name := range scenarios {
		t.Run(name, func(t *testing.T) { checkSDKScenario(t, name, r.Of(name)) })
	}
	for _, b := range brokers {
		if metrics, err := b.Fetch("/metrics"); err != nil || strings.Contains(metrics, "\nperegrine_messages_in_total 0\n") {
			t.Errorf("%s stored nothing: %v", b.Addr(), err)
		}
	}
}
