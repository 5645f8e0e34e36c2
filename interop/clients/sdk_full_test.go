//go:build full

package clients

import (
	"maps"
	"strings"
	"testing"

	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/interop"
)

// These do not run in parallel with other suites, because the SDKs keep their timeouts of 3 s.
func TestJavaSDKWithDefaults(t *testing.T) {
	interop.PeregrineOnly(t)
	sdkSuite(t, interop.JavaClient("sdk", interop.Need(t, "sdk", interop.Tools.SDKClassPath)))
}

func TestJavaSDKWithoutTLS(t *testing.T) {
	interop.PeregrineOnly(t)
	sdkSuiteWith(t, interop.JavaSDK(t), interop.SDKSettings, []string{"tls=off"}, "push")
}

func TestGoSDK(t *testing.T) {
	interop.PeregrineOnly(t)
	c := interop.GoClient(interop.Need(t, "sdk", func() (string, error) { return interop.Tools.BuildGo("sdk/go", interop.SuiteDir) }))
	t.Run("TLS", func(t *testing.T) { sdkSuite(t, c, "push") })
	t.Run("plaintext", func(t *testing.T) { sdkSuiteWith(t, c, interop.SDKSettings, []string{"tls=off"}, "push") })
}

func TestPythonSDK(t *testing.T) {
	interop.PeregrineOnly(t)
	withAndWithoutTLS(t, pythonClient(interop.Need(t, "sdk", func() (string, error) {
		return interop.Tools.InstallPython("sdk/python", "rocketmq")
	})))
}

func TestNodeSDK(t *testing.T) {
	interop.PeregrineOnly(t)
	withAndWithoutTLS(t, nodeClient(interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallNode("sdk/node") })))
}

// withAndWithoutTLS runs the suite twice, for an SDK that has TLS off by default and then verifies
// the broker's certificate.
func withAndWithoutTLS(t *testing.T, c interop.Client) {
	t.Run("plaintext", func(t *testing.T) { sdkSuite(t, c) })
	t.Run("TLS", func(t *testing.T) {
		files, values := tlstest.NewAuthority(t).Issue("localhost"), maps.Clone(interop.SDKSettings)
		values["tlsCertPath"] = files.Cert
		values["tlsKeyPath"] = files.Key
		sdkSuiteWith(t, c, values, []string{"ca=" + files.CA})
	})
}

// A client that knows one broker uses both.
func TestJavaSDKInACluster(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	scenarios := []string{"push", "fifo", "transaction", "delay"}
	var brokers []*interop.Peregrine
	for _, name := range []string{"a", "b"} {
		values := maps.Clone(interop.SDKSettings)
		if values["brokerName"] = name; name == "b" {
			values["namesrvAddr"], values["peregrine.namesrvListen"] = brokers[0].NameServer(), "off"
		}
		brokers = append(brokers, interop.StartBroker(t, interop.BrokerConfig{Name: name, Values: values}, true).(*interop.Peregrine))
		interop.PrepareSDKScenarios(t, brokers[len(brokers)-1].Addr(), scenarios)
	}
	for _, topic := range scenarios {
		interop.AwaitRoute(t, brokers[0].NameServer(), topic, map[string]int32{"a": 6, "b": 6})
	}
	r := interop.JavaSDK(t).Start(t, brokers[1], "", append([]string{"endpoint=" + brokers[1].GRPCAddr()}, scenarios...)...)
	defer r.LogOnFailure()
	r.Finish()
	for _, name := range scenarios {
		t.Run(name, func(t *testing.T) { checkSDKScenario(t, name, r.Of(name)) })
	}
	for _, b := range brokers {
		if metrics, err := b.Fetch("/metrics"); err != nil || strings.Contains(metrics, "\nperegrine_messages_in_total 0\n") {
			t.Errorf("%s stored nothing: %v", b.Addr(), err)
		}
	}
}
