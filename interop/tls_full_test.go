//go:build full

package interop

import (
	"strings"
	"testing"

	"peregrine/internal/tlsconfig/tlstest"
)

// startEnforcing returns a broker that serves only TLS, with a certificate of ca. If mutual is set,
// clients need one too.
func startEnforcing(t *testing.T, ca *tlstest.Authority, mutual bool, more ...string) *Peregrine {
	peregrineOnly(t)
	values := map[string]string{}
	for _, setting := range append(tlstest.MutualSettings(ca.Issue("broker")), more...) {
		key, value, _ := strings.Cut(setting, "=")
		values[key] = value
	}
	if !mutual {
		values["tls.server.need.client.auth"], values["tls.server.authClient"] = "none", "false"
	}
	return startBroker(t, settings{"tls", values}, true).(*Peregrine)
}

// javaTLS returns the properties of a Java client that verifies the broker and has a certificate.
func javaTLS(ca *tlstest.Authority) []string {
	files := ca.Issue("java")
	return []string{"-Dtls.enable=true", "-Dtls.test.mode.enable=false", "-Dtls.client.authServer=true",
		"-Dtls.client.trustCertPath=" + files.CA, "-Dtls.client.certPath=" + files.Cert, "-Dtls.client.keyPath=" + files.Key}
}

func TestJavaClientsOverMutualTLS(t *testing.T) {
	for version, protocol := range map[string]string{"4.9.4": "TLSv1.2", "5.5.0": "TLSv1.3"} {
		t.Run(version, func(t *testing.T) {
			ca := tlstest.NewAuthority(t)
			classPath := need(t, "tls", func() (string, error) { return bed.tools.ClientClassPath(version) })
			broker := startEnforcing(t, ca, true, "tls.protocols="+protocol)
			runScenarios(t, javaClient(version, classPath, javaTLS(ca)...), broker, nil, "send", "bodies", "push-one", "request-reply")
		})
	}
}

// The Go client can neither verify nor present a certificate.
func TestGoClientOverTLS(t *testing.T) {
	binary := need(t, "tls", func() (string, error) { return bed.tools.GoClient(bed.dir) })
	runScenarios(t, goClient(binary), startEnforcing(t, tlstest.NewAuthority(t), false), []string{"tls=true"}, "send", "bodies", "push-one")
}

func TestJavaSDKOverTLS(t *testing.T) {
	broker := startEnforcing(t, tlstest.NewAuthority(t), false)
	commandLine{T: t, namesrv: broker.NameServer()}.ok("topic create push --tls-insecure")
	r := javaSDK(t).start(t, broker, "", "endpoint="+broker.GRPCAddr(), "push")
	defer r.logOnFailure()
	r.finish()
	checkSDKScenario(t, "push", r.Of("push"))
}

func TestMqadminOverMutualTLS(t *testing.T) {
	ca := tlstest.NewAuthority(t)
	broker := startEnforcing(t, ca, true, "brokerName=broker-a")
	classPath := need(t, "tls", func() (string, error) { return bed.tools.ClientClassPath("5.5.0") })
	for _, c := range []struct {
		name    string
		options []string
		served  bool
	}{
		{"certificate", javaTLS(ca), true},
		{"VIP port", append(javaTLS(ca), "-Dcom.rocketmq.sendMessageWithVIPChannel=true"), true},
		{"no certificate", []string{"-Dtls.enable=true"}, false},
		{"plaintext", nil, false},
	} {
		tools, err := StartMqadmin(classPath, t.TempDir(), c.options...)
		must(t, err)
		out, stderr, err := tools.Run("brokerStatus", "-b", broker.Addr(), "-n", broker.NameServer())
		if c.served && err == nil && strings.Contains(out, "brokerVersion") {
			out, stderr, err = tools.Run("clusterList", "-n", broker.NameServer())
		}
		if tools.Close(); err != nil || strings.Contains(out, "broker-a") != c.served || strings.Contains(out, "brokerVersion") {
			t.Error(c.name, err, out, stderr)
		}
	}
}
