//go:build integration

package clients

import (
	"maps"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// appUser are the options of a client that signs as the user of startWithACL.
var appUser = []string{"user=app", "password=app-sécret"}

// startWithACL returns a broker whose user app may only create topics, publish and subscribe. Its
// metrics are open.
func startWithACL(t *testing.T, more map[string]string) (*interop.Peregrine, *interop.RawClient) {
	interop.PeregrineOnly(t)
	values := map[string]string{"authenticationWhitelist": "/metrics", "authorizationWhitelist": "/metrics"}
	maps.Copy(values, interop.ACLSettings)
	maps.Copy(values, more)
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "acl", Values: values}, true).(*interop.Peregrine)
	root := interop.DialSigned(t, broker.Addr(), "root", "root-secret")
	_, err := interop.CallOK(root, wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "app"}, `{"password":"app-sécret"}`)
	interop.Must(t, err)
	_, err = interop.CallOK(root, wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:app"}, `{"policies":[{"entries":[`+
		`{"resource":"Topic:*","actions":["Pub","Sub","Create"],"decision":"Allow"},`+
		`{"resource":"Group:*","actions":["Sub"],"decision":"Allow"}]}]}`)
	interop.Must(t, err)
	return broker, root
}

// checkNothingWasDenied also finds rejected requests that a client does not report.
func checkNothingWasDenied(t *testing.T, broker *interop.Peregrine) {
	t.Helper()
	metrics, err := broker.Fetch("/metrics")
	interop.Must(t, err)
	if len(regexp.MustCompile(`\nperegrine_acl_(denied|unauthenticated)_total 0\b`).FindAllString(metrics, -1)) != 2 {
		t.Error("requests were denied")
	}
}

// A signed binary header of this client has every field twice.
func TestJavaClientWithCredentials(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "acl", func() (string, error) { return interop.Tools.ClientClassPath("5.5.0") })
	javaSlots <- struct{}{}
	defer func() { <-javaSlots }()
	broker, _ := startWithACL(t, nil)
	runScenarios(t, interop.JavaClient("5.5.0", classPath, "-Drocketmq.serialize.type=ROCKETMQ"), broker, appUser, "push-one")
	checkNothingWasDenied(t, broker)
}

func TestStandaloneNameServerTakesChangesOnlyFromItsUsers(t *testing.T) {
	t.Parallel()
	const inner = `innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"inner-secret"}`
	const secret = "peregrine.clusterSecret=" + interop.ClusterSecret
	port := interop.FreeBrokerPort(t)
	ns := interop.Address(port)
	interop.Launch(t, t.TempDir(), nil, "namesrv", "--port", strconv.Itoa(port), "--bind", interop.Loopback, "--http", "off",
		"authenticationEnabled=true", "authorizationEnabled=true", inner, secret)
	for _, settings := range []string{"brokerName=stranger " + inner, "brokerName=member " + secret} {
		interop.Launch(t, t.TempDir(), nil, append([]string{"serve", "-n", ns, "--bind", interop.Loopback, "--http", "off",
			"peregrine.grpcListen=off",
			"--port", strconv.Itoa(interop.FreeBrokerPort(t))}, strings.Fields(settings)...)...)
	}
	interop.AwaitRoute(t, ns, interop.TemplateTopic, map[string]int32{"member": 7})
	r, err := interop.Call(ns, int(wire.RequestDeleteTopicInNamesrv), map[string]string{"topic": interop.TemplateTopic}, nil)
	if err != nil || r.Code != 16 {
		t.Errorf("an anonymous deletion: %+v, %v", r, err)
	}
	cmd, err := interop.CallOK(interop.DialSigned(t, ns, "inner", "inner-secret"), wire.RequestGetNamesrvConfig, nil, "")
	if err != nil || strings.Contains(string(cmd.Body), "inner-secret") {
		t.Errorf("the configuration: %+v, %v", cmd, err)
	}
}
