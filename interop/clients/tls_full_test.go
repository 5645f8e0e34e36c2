//go:build full

package clients

import (
	"strings"
	"testing"

	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/interop"
)

// startEnforcing returns a broker that serves only TLS, with a certificate of ca. If mutual is set,
// clients need one too.
func startEnforcing(t *testing.T, ca *tlstest.Authority, mutual bool, more ...string) *interop.Peregrine {
	interop.PeregrineOnly(t)
	values := map[string]string{}
	for _, setting := range append(tlstest.MutualSettings(ca.Issue("broker")), more...) {
		key, value, _ := strings.Cut(setting, "=")
		values[key] = value
	}
	if !mutual {
		values["tls.server.need.client.auth"], values["tls.server.authClient"] = "none", "false"
	}
	return interop.StartBroker(t, interop.BrokerConfig{Name: "tls", Values: values}, true).(*interop.Peregrine)
}

func TestJavaClientsOverMutualTLS(t *testing.T) {
	for version, protocol := range map[string]string{"4.9.4": "TLSv1.2", "5.5.0": "TLSv1.3"} {
		t.Run(version, func(t *testing.T) {
			ca := tlstest.NewAuthority(t)
			classPath := interop.Need(t, "tls", func() (string, error) { return interop.Tools.ClientClassPath(version) })
			broker := startEnforcing(t, ca, true, "tls.protocols="+protocol)
			runScenarios(t, interop.JavaClient(version, classPath, interop.JavaTLS(ca)...), broker, nil, "send", "bodies",
				"push-one", "request-reply")
		})
	}
}

// The Go client can neither verify nor present a certificate.
func TestGoClientOverTLS(t *testing.T) {
	binary := interop.Need(t, "tls", func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) })
	runScenarios(t, interop.GoClient(binary), startEnforcing(t, tlstest.NewAuthority(t), false), []string{"tls=true"},
		"send", "bodies", "push-one")
}

func TestJavaSDKOverTLS(t *testing.T) {
	broker := startEnforcing(t, tlstest.NewAuthority(t), false)
	interop.CommandLine{T: t, Namesrv: broker.NameServer()}.OK("topic create push --tls-insecure")
	r := interop.JavaSDK(t).Start(t, broker, "", "endpoint="+broker.GRPCAddr(), "push")
	defer r.LogOnFailure()
	r.Finish()
	checkSDKScenario(t, "push", r.Of("push"))
}

func TestMqadminOverMutualTLS(t *testing.T) {
	ca := tlstest.NewAuthority(t)
	broker := startEnforcing(t, ca, true, "brokerName=broker-a")
	classPath := interop.Need(t, "tls", func() (string, error) { return interop.Tools.ClientClassPath("5.5.0") })
	for _, c := range []struct {
		name    string
		options []string
		served  bool
	}{
		{"certificate", interop.JavaTLS(ca), true},
		{"VIP port", append(interop.JavaTLS(ca), "-Dcom.rocketmq.sendMessageWithVIPChannel=true"), true},
		{"no certificate", []string{"-Dtls.enable=true"}, false},
		{"plaintext", nil, false},
	} {
		tools, err := interop.StartMqadmin(classPath, t.TempDir(), c.options...)
		interop.Must(t, err)
		out, stderr, err := tools.Run("brokerStatus", "-b", broker.Addr(), "-n", broker.NameServer())
		if c.served && err == nil && strings.Contains(out, "brokerVersion") {
			out, stderr, err = tools.Run("clusterList", "-n", broker.NameServer())
		}
		if tools.Close(); err != nil || strings.Contains(out, "broker-a") != c.served || strings.Contains(out, "brokerVersion") {
			t.Error(c.name, err, out, stderr)
		}
	}
}
