//go:build integration

package interop

import (
	"context"
	"maps"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

const clusterSecret = "0123456789abcdef0123456789abcdef"

var aclSettings = map[string]string{"authenticationEnabled": "true", "authorizationEnabled": "true",
	"initAuthenticationUser": `{"username":"root","password":"root-secret"}`}

// appUser are the options of a client that signs as the user of startWithACL.
var appUser = []string{"user=app", "password=app-sécret"}

// startWithACL returns a broker whose user app may only create topics, publish and subscribe. Its
// metrics are open.
func startWithACL(t *testing.T, more map[string]string) (*Peregrine, *RawClient) {
	peregrineOnly(t)
	values := map[string]string{"authenticationWhitelist": "/metrics", "authorizationWhitelist": "/metrics"}
	maps.Copy(values, aclSettings)
	maps.Copy(values, more)
	broker := startBroker(t, settings{"acl", values}, true).(*Peregrine)
	root := dialSigned(t, broker.Addr(), "root", "root-secret")
	_, err := callOK(root, wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "app"}, `{"password":"app-sécret"}`)
	must(t, err)
	_, err = callOK(root, wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:app"}, `{"policies":[{"entries":[`+
		`{"resource":"Topic:*","actions":["Pub","Sub","Create"],"decision":"Allow"},`+
		`{"resource":"Group:*","actions":["Sub"],"decision":"Allow"}]}]}`)
	must(t, err)
	return broker, root
}

func dialSigned(t *testing.T, addr, user, password string) *RawClient {
	security := wireclient.Security{Credentials: wire.Credentials{AccessKey: user, SecretKey: password}}
	conn, err := security.Dial(context.Background(), addr, wire.EncodingJSON)
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	return &RawClient{conn}
}

// checkNothingWasDenied also finds rejected requests that a client does not report.
func checkNothingWasDenied(t *testing.T, broker *Peregrine) {
	t.Helper()
	metrics, err := broker.Fetch("/metrics")
	must(t, err)
	if len(regexp.MustCompile(`\nperegrine_acl_(denied|unauthenticated)_total 0\b`).FindAllString(metrics, -1)) != 2 {
		t.Error("requests were denied")
	}
}

// checkRejected runs a scenario that must fail with the given text.
func checkRejected(t *testing.T, c client, broker Broker, want string, arguments ...string) {
	t.Helper()
	r := c.start(t, broker, newRun(), arguments...)
	defer r.logOnFailure()
	r.finish()
	events := r.Of(arguments[len(arguments)-1])
	if failed := named(events, "failed"); len(failed) != 1 || !strings.Contains(failed[0].Error, want) || len(named(events, "sent")) > 0 {
		t.Errorf("%s without valid credentials: %+v", c.name, events)
	}
}

// A signed binary header of this client has every field twice.
func TestJavaClientWithCredentials(t *testing.T) {
	t.Parallel()
	classPath := need(t, "acl", func() (string, error) { return bed.tools.ClientClassPath("5.5.0") })
	javaSlots <- struct{}{}
	defer func() { <-javaSlots }()
	broker, _ := startWithACL(t, nil)
	runScenarios(t, javaClient("5.5.0", classPath, "-Drocketmq.serialize.type=ROCKETMQ"), broker, appUser, "push-one")
	checkNothingWasDenied(t, broker)
}

func TestStandaloneNameServerTakesChangesOnlyFromItsUsers(t *testing.T) {
	t.Parallel()
	const inner = `innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"inner-secret"}`
	const secret = "peregrine.clusterSecret=" + clusterSecret
	port := freePort(t)
	ns := address(port)
	launch(t, t.TempDir(), nil, "namesrv", "--port", strconv.Itoa(port), "--bind", loopback, "--http", "off",
		"authenticationEnabled=true", "authorizationEnabled=true", inner, secret)
	for _, settings := range []string{"brokerName=stranger " + inner, "brokerName=member " + secret} {
		launch(t, t.TempDir(), nil, append([]string{"serve", "-n", ns, "--bind", loopback, "--http", "off", "peregrine.grpcListen=off",
			"--port", strconv.Itoa(freePort(t))}, strings.Fields(settings)...)...)
	}
	awaitRoute(t, ns, templateTopic, map[string]int32{"member": 7})
	r, err := call(ns, int(wire.RequestDeleteTopicInNamesrv), map[string]string{"topic": templateTopic}, nil)
	if err != nil || r.Code != 16 {
		t.Errorf("an anonymous deletion: %+v, %v", r, err)
	}
	cmd, err := callOK(dialSigned(t, ns, "inner", "inner-secret"), wire.RequestGetNamesrvConfig, nil, "")
	if err != nil || strings.Contains(string(cmd.Body), "inner-secret") {
		t.Errorf("the configuration: %+v, %v", cmd, err)
	}
}
