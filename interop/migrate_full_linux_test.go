//go:build full

package interop

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/wire"
)

const (
	migrateLine = "cluster migrate --yes"
	backLine    = migrateLine + " --back"
	innerUser   = `{"accessKey":"inner","secretKey":"inner-secret"}`
)

// liveMigration executes docs/migrate/live-cluster.md.
type liveMigration struct {
	*securedCLI
	theirs, ours *replica
}

func startLiveMigration(t *testing.T, withController bool) *liveMigration {
	const module = "org.apache.rocketmq.auth."
	k := &liveMigration{securedCLI: newSecuredCLI(t)}
	classPath := need(t, "controller", func() (string, error) { return bed.tools.ServerClassPath(apacheVersion) })
	permissive := merged(k.settings, conf{"tls.server.mode": "permissive"})
	c, err := StartApacheController(classPath, t.TempDir(), tlsProperties(permissive)...)
	must(t, err)
	t.Cleanup(c.Kill)
	k.nameServers = c.NameServer()
	settings := merged(k.settings, conf{"namesrvAddr": k.nameServers, "peregrine.apachePeers": loopback, "tls.enable": "true",
		"innerClientAuthenticationCredentials": innerUser, "registerNameServerPeriod": "10000",
		"fileReservedTime": "48", "enableRetryTopicV2": "false",
		"authenticationMetadataProvider": module + "authentication.provider.LocalAuthenticationMetadataProvider",
		"authorizationMetadataProvider":  module + "authorization.provider.LocalAuthorizationMetadataProvider"})
	if withController {
		settings = merged(settings, conf{"controllerAddr": c.Addr(), "enableControllerMode": "true",
			"brokerId": "-1", "brokerRole": "SLAVE"})
	}
	k.theirs = newReplica(t, true, settings)
	k.ours = newReplica(t, false, settings)
	k.theirs.security = k.security
	k.ours.security = k.security
	awaitMaster(k.nameServers, k.theirs.start())
	k.theirs.createTopic("Quiet", 1)
	k.run("group create quiet")
	k.run("produce Quiet 1 2 3 4 5")
	return k
}

// startClients gives the gRPC clients Apache's proxy, which serves both kinds of broker.
func (k *liveMigration) startClients() *steady {
	t := k.t
	createSteadyTopics(k.run)
	k.run("group create grpc")
	classPath := need(t, "proxy", func() (string, error) { return bed.tools.ProxyClassPath(apacheVersion) })
	apache := &Apache{options: ApacheOptions{Dir: logDir(t, "proxy"), ClassPath: classPath}}
	port := freePort(t)
	file := filepath.Join(apache.options.Dir, "rmq-proxy.json")
	// By default it renews for hours a message whose receive call the client has given up.
	must(t, os.WriteFile(file, fmt.Appendf(nil, `{"rocketMQClusterName":"DefaultCluster","grpcServerPort":%d,"remotingListenPort":%d,`+
		`"defaultInvisibleTimeMills":20000,"renewMaxTimeMillis":20000,`+
		`"enableAclRpcHookForClusterMode":true,"innerClientAuthenticationCredentials":%q}`, port, freePort(t), innerUser), 0o600))
	must(t, os.Mkdir(filepath.Join(apache.options.Dir, "conf"), 0o700))
	must(t, os.WriteFile(filepath.Join(apache.options.Dir, "conf", "tools.yml"), []byte(innerUser), 0o600))
	// It exits if its first request takes 3 s, which a new JVM can spend on loading TLS.
	await(t, "the proxy", func() error { return k.tryProxy(apache, file, address(port)) })
	return k.startSteady(address(port))
}

func (k *liveMigration) tryProxy(apache *Apache, file, addr string) error {
	proxy, err := StartProcess("Apache proxy", filepath.Join(apache.options.Dir, "proxy.log"),
		apache.java(append(shortLivedJVM("512m"), "-Dtls.enable=true"), "org.apache.rocketmq.proxy.ProxyStartup",
			"-pm", "cluster", "-pc", file, "-n", k.nameServers), nil)
	must(k.t, err)
	k.t.Cleanup(proxy.kill)
	for timeout := time.After(replicaWait); ; {
		select {
		case <-proxy.Exited():
			return errors.New(LogTail(proxy.LogFile))
		case <-timeout:
			return errors.New("it does not listen")
		case <-time.After(time.Second):
		}
		if conn, err := net.Dial("tcp", addr); err == nil {
			return conn.Close()
		}
	}
}

// interruptPause kills the command when it has paused the master, which then gets a last commit.
func (k *liveMigration) interruptPause(line string, master *replica, offset int64) {
	k.t.Helper()
	k.killAfter(line, "paused "+master.addr())
	if _, err := master.send("Quiet", "", ""); err == nil || !strings.Contains(err.Error(), "unable to service") {
		k.t.Fatalf("a send to the paused master: %v", err)
	}
	master.commit("quiet", "Quiet", offset)
}

// pauseSettings returns what a broker has written to its broker.conf, which start does not keep.
func (r *replica) pauseSettings() conf {
	response, err := r.call(wire.RequestGetBrokerConfig, nil, "")
	must(r.t, err)
	settings := conf{}
	for line := range strings.FieldsSeq(string(response.Body)) {
		if key, value, _ := strings.Cut(line, "="); key == "brokerPermission" || key == "startAcceptSendRequestTimeStamp" {
			settings[key] = value
		}
	}
	return settings
}

// switchByRestart does as the command says, and kills it while there is no master.
func (k *liveMigration) switchByRestart(line string, from, to *replica) {
	k.killAfter(line, "stop the master "+from.addr())
	from.kill()
	p, expect := k.start(line)
	expect("restart " + to.addr())
	paused := to.pauseSettings()
	to.stop()
	to.start(asyncMaster, paused)
	expect("done: ")
	must(k.t, p.Wait(replicaWait))
	k.expectResumed(to)
}

// withoutFIFOConsumer is the rule for a cluster of one name without a controller. Apache's proxy
// sends unordered pops for as long as it remembers that it has found no broker.
func (s *steady) withoutFIFOConsumer(change func()) {
	before := len(named(s.history(), "left"))
	must(s.t, s.process.WriteLine("leave"))
	await(s.t, "the FIFO consumer", func() error { return unless(len(named(s.history(), "left")) > before, "still running") })
	change()
	time.Sleep(time.Minute)
	must(s.t, s.process.WriteLine("join"))
}

func (k *liveMigration) expectResumed(all ...*replica) {
	for _, r := range all {
		if got := r.pauseSettings(); got["brokerPermission"] != "6" || got["startAcceptSendRequestTimeStamp"] != "0" {
			k.t.Errorf("%v has %v", r, got)
		}
	}
}

func (k *liveMigration) expectMaster(s *steady, r *replica, offset int64) {
	awaitMaster(k.nameServers, r)
	r.awaitOffset("quiet", "Quiet", offset)
	s.awaitSends()
	s.awaitConsumers()
	s.report(fmt.Sprint("until the switch to ", r))
}

func (r *replica) createAppUser() {
	_, err := r.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "app"}, `{"username":"app","password":"app-secret"}`)
	must(r.t, err)
	_, err = r.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:app"},
		`{"subject":"User:app","policies":[{"entries":[{"resource":"Topic:Quiet","actions":["Sub","Pub"],"decision":"Allow"}]}]}`)
	must(r.t, err)
}

func TestLiveMigrationWithoutAController(t *testing.T) {
	k := startLiveMigration(t, false)
	k.theirs.createAppUser()
	s := k.startClients()
	k.killAfter(migrateLine, "start peregrine with an empty store")
	k.ours.start(classicSlave, conf{"authorizationEnabled": "false"})
	k.expect(1, "cluster migrate --dry-run", "authorizationEnabled is off")
	k.ours.kill()
	k.ours.start(k.settings)
	k.expect(1, "cluster migrate", "pass --yes")
	s.withoutFIFOConsumer(func() {
		k.interruptPause(migrateLine, k.theirs, 2)
		k.switchByRestart(migrateLine, k.theirs, k.ours)
	})
	k.expectMaster(s, k.ours, 2)

	must(t, os.RemoveAll(k.theirs.store()))
	k.theirs.start(classicSlave)
	k.killAfter(backLine, "copies no users, so make the same change")
	k.theirs.createAppUser()
	s.withoutFIFOConsumer(func() {
		k.interruptPause(backLine, k.ours, 4)
		k.switchByRestart(backLine, k.ours, k.theirs)
	})
	k.expectMaster(s, k.theirs, 4)
	s.finish()
}

func TestLiveMigrationUnderApachesController(t *testing.T) {
	k := startLiveMigration(t, true)
	k.theirs.createAppUser()
	s := k.startClients()
	k.ours.start()
	k.interruptPause(migrateLine, k.theirs, 2)
	k.ours.kill()
	k.ours.start()
	k.expect(0, "cluster migrate --dry-run", "is paused")
	k.killAfter(migrateLine, "done: peregrine")
	k.expectResumed(k.theirs, k.ours)
	k.expectMaster(s, k.ours, 2)

	k.interruptPause(backLine, k.ours, 4)
	k.killAfter(backLine, "elected "+k.theirs.addr())
	k.expect(0, backLine, "done: Apache")
	k.expectResumed(k.theirs, k.ours)
	k.expectMaster(s, k.theirs, 4)
	s.finish()
}

// The master's log no longer has any message of the topic Quiet.
func TestLiveMigrationOfAnExpiredLog(t *testing.T) {
	k := startLiveMigration(t, false)
	k.theirs.createTopic("Busy", 1)
	for range 12 {
		_, err := k.theirs.send("Busy", "", strings.Repeat("x", replicaFileBytes/4))
		must(t, err)
	}
	k.theirs.stop()
	must(t, os.Remove(filepath.Join(k.theirs.store(), "commitlog", fmt.Sprintf("%020d", 0))))
	awaitMaster(k.nameServers, k.theirs.start())
	k.ours.start(classicSlave)

	// A switch is called off, and then the master fails before the slave is verified again.
	k.killAfter(migrateLine, "stop the master")
	k.expect(0, backLine, "done: Apache")
	k.expectResumed(k.theirs, k.ours)
	k.theirs.kill()
	k.expect(0, "cluster migrate --dry-run", "promote no slave by hand")
	awaitMaster(k.nameServers, k.theirs.start())

	k.interruptPause(migrateLine, k.theirs, 5)
	k.switchByRestart(migrateLine, k.theirs, k.ours)
	k.ours.awaitOffset("quiet", "Quiet", 5)
	k.run("produce Quiet sixth")
	k.expect(0, "consume Quiet -g quiet", "sixth")
	k.ours.awaitOffset("quiet", "Quiet", 6)
}
