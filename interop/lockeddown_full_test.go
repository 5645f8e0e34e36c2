//go:build full

package interop

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/wire"
)

func TestListedApachePeersUnderAccessControl(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	settings := merged(aclSettings, conf{"peregrine.apachePeers": loopback, "peregrine.clusterSecret": clusterSecret,
		"innerClientAuthenticationCredentials": `{"accessKey":"inner","secretKey":"inner-secret"}`})
	t.Run("their controller", func(t *testing.T) {
		classPath := need(t, "controller", func() (string, error) { return bed.tools.ServerClassPath(apacheVersion) })
		c, err := StartApacheController(classPath, t.TempDir())
		must(t, err)
		defer c.Kill()
		runListedPair(t, c.NameServer(), c.Addr(), settings)
	})
	t.Run("our controller", func(t *testing.T) {
		port, controller := freePort(t), address(freePort(t))
		args := []string{"namesrv", "--port", fmt.Sprint(port), "--bind", loopback, "--http", "off", "enableControllerInNamesrv=true",
			"controllerDLegerGroup=g", "controllerDLegerPeers=n0-" + controller, "controllerDLegerSelfId=n0"}
		for key, value := range settings {
			args = append(args, key+"="+value)
		}
		launch(t, t.TempDir(), nil, args...)
		runListedPair(t, address(port), controller, settings)
	})
}

// runListedPair makes Apache RocketMQ the master, and then peregrine.
func runListedPair(t *testing.T, nameServer, controller string, settings conf) {
	const module = "org.apache.rocketmq.auth."
	g := &group{t: t, controllers: []string{controller}, nameServers: []string{nameServer}}
	for _, apache := range []bool{true, false} {
		r := newReplica(t, apache, settings, conf{"namesrvAddr": nameServer, "controllerAddr": controller, "enableControllerMode": "true",
			"brokerId": "-1", "brokerRole": "SLAVE", "allAckInSyncStateSet": "true", "registerNameServerPeriod": "10000",
			"authenticationMetadataProvider": module + "authentication.provider.LocalAuthenticationMetadataProvider",
			"authorizationMetadataProvider":  module + "authorization.provider.LocalAuthorizationMetadataProvider"})
		r.security.Credentials = wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
		g.replicas = append(g.replicas, r.start())
		g.awaitInSync()
	}
	replicate := func(master, slave *replica, topic string) {
		awaitMaster(nameServer, master)
		master.createTopic(topic, 1)
		await(t, "a send", func() error {
			cmd := command(master.dir, master.binary, "produce", topic, "body-"+topic, "-n", nameServer, "--access-key", "root")
			cmd.Env = append(cmd.Env, "PEREGRINE_SECRET_KEY=root-secret")
			out, err := cmd.CombinedOutput()
			return unless(err == nil, "%s", out)
		})
		await(t, "the topic and its message on the slave", func() error {
			log, _ := slave.readLog()
			_, err := slave.call(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, "")
			return unless(err == nil && strings.Contains(string(log), "body-"+topic), "%v", err)
		})
	}
	theirs, ours := g.replicas[0], g.replicas[1]
	replicate(theirs, ours, "Early")
	run := signingMqadmin(t, apacheVersion, nameServer)
	// A new JVM can spend the fixed 3 s of a request to the controller on loading classes.
	run("root:root-secret", "getSyncStateSet -b broker-a -a "+controller)
	run("root:root-secret", "electMaster -c DefaultCluster --brokerName broker-a -b 2 -a "+controller, ours.addr())
	replicate(ours, theirs, "Late")
}

func TestMqadminOnALockedDownCluster(t *testing.T) {
	// This does not run beside other suites, because a new JVM must load TLS and finish its
	// handshakes within mqadmin's fixed timeout of 3 s.
	k := startLockedDown(t, 3)
	run := signingMqadmin(t, apacheVersion, k.nameServers[0], "-Dtls.enable=true", "-Dtls.test.mode.enable=false",
		"-Dtls.client.authServer=true", "-Dtls.client.trustCertPath="+k.dir+"/ca.pem")
	admin := "admin:" + k.admin.Credentials.SecretKey
	run(admin, "topicList", "orders")
	run(admin, "sendMessage -t orders -p from-java", "SEND_OK")
	run(admin, "printMsg -t orders", "from-java")
	run(admin, "getSyncStateSet -b broker-a -a "+k.controllers[0], k.awaitInSync().addr())
}
