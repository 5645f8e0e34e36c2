//go:build full

package cluster

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

func TestListedApachePeersUnderAccessControl(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	settings := interop.Merged(interop.ACLSettings, interop.Conf{"peregrine.apachePeers": interop.Loopback,
		"peregrine.clusterSecret":              interop.ClusterSecret,
		"innerClientAuthenticationCredentials": `{"accessKey":"inner","secretKey":"inner-secret"}`})
	t.Run("their controller", func(t *testing.T) {
		classPath := interop.Need(t, "controller", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
		c, err := interop.StartApacheController(classPath, t.TempDir())
		interop.Must(t, err)
		defer c.Kill()
		runListedPair(t, c.NameServer(), c.Addr(), settings)
	})
	t.Run("our controller", func(t *testing.T) {
		port, controller := interop.FreeBrokerPort(t), interop.Address(interop.FreeBrokerPort(t))
		args := []string{"namesrv", "--port", fmt.Sprint(port), "--bind", interop.Loopback, "--http", "off",
			"enableControllerInNamesrv=true",
			"controllerDLegerGroup=g", "controllerDLegerPeers=n0-" + controller, "controllerDLegerSelfId=n0"}
		for key, value := range settings {
			args = append(args, key+"="+value)
		}
		interop.Launch(t, t.TempDir(), nil, args...)
		runListedPair(t, interop.Address(port), controller, settings)
	})
}

// runListedPair makes Apache RocketMQ the master, and then peregrine.
func runListedPair(t *testing.T, nameServer, controller string, settings interop.Conf) {
	const module = "org.apache.rocketmq.auth."
	g := &interop.Group{T: t, Controllers: []string{controller}, NameServers: []string{nameServer}}
	for _, apache := range []bool{true, false} {
		r := interop.NewReplica(t, apache, settings, interop.Conf{"namesrvAddr": nameServer, "controllerAddr": controller,
			"enableControllerMode": "true",
			"brokerId":             "-1", "brokerRole": "SLAVE", "allAckInSyncStateSet": "true", "registerNameServerPeriod": "10000",
			"authenticationMetadataProvider": module + "authentication.provider.LocalAuthenticationMetadataProvider",
			"authorizationMetadataProvider":  module + "authorization.provider.LocalAuthorizationMetadataProvider"})
		r.Security.Credentials = wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
		g.Replicas = append(g.Replicas, r.Start())
		g.AwaitInSync()
	}
	replicate := func(master, slave *interop.Replica, topic string) {
		interop.AwaitMaster(nameServer, master)
		master.CreateTopic(topic, 1)
		interop.Await(t, "a send", func() error {
			cmd := interop.Command(master.Dir, master.Binary, "produce", topic, "body-"+topic, "-n", nameServer, "--access-key", "root")
			cmd.Env = append(cmd.Env, "PEREGRINE_SECRET_KEY=root-secret")
			out, err := cmd.CombinedOutput()
			return interop.Unless(err == nil, "%s", out)
		})
		interop.Await(t, "the topic and its message on the slave", func() error {
			log, _ := slave.ReadLog()
			_, err := slave.Call(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, "")
			return interop.Unless(err == nil && strings.Contains(string(log), "body-"+topic), "%v", err)
		})
	}
	theirs, ours := g.Replicas[0], g.Replicas[1]
	replicate(theirs, ours, "Early")
	run := interop.SigningMqadmin(t, interop.ApacheVersion, nameServer)
	// A new JVM can spend the fixed 3 s of a request to the controller on loading classes.
	run("root:root-secret", "getSyncStateSet -b broker-a -a "+controller)
	run("root:root-secret", "electMaster -c DefaultCluster --brokerName broker-a -b 2 -a "+controller, ours.Addr())
	replicate(ours, theirs, "Late")
}

func TestMqadminOnALockedDownCluster(t *testing.T) {
	// This does not run beside other suites, because a new JVM must load TLS and finish its
	// handshakes within mqadmin's fixed timeout of 3 s.
	k := interop.StartLockedDown(t, 3)
	run := interop.SigningMqadmin(t, interop.ApacheVersion, k.NameServers[0], "-Dtls.enable=true", "-Dtls.test.mode.enable=false",
		"-Dtls.client.authServer=true", "-Dtls.client.trustCertPath="+k.Dir+"/ca.pem")
	admin := "admin:" + k.Admin.Credentials.SecretKey
	run(admin, "topicList", "orders")
	run(admin, "sendMessage -t orders -p from-java", "SEND_OK")
	run(admin, "printMsg -t orders", "from-java")
	run(admin, "getSyncStateSet -b broker-a -a "+k.Controllers[0], k.AwaitInSync().Addr())
}
