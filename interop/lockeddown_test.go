//go:build integration

package interop

import (
	"archive/zip"
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// lockedDown runs the output of "peregrine security init", without any other setting.
type lockedDown struct {
	*group
	dir   string
	admin wireclient.Security
}

func startLockedDown(t *testing.T, nodes int) *lockedDown {
	peregrineOnly(t)
	k := &lockedDown{group: &group{t: t}, dir: t.TempDir()}
	var hosts []string
	for i := range nodes {
		port, err := freePorts(-2, 1, 2, 3, 4, 5)
		must(t, err)
		hosts = append(hosts, address(port))
		k.replicas = append(k.replicas, &replica{t: t, dir: fmt.Sprint(k.dir, "/n", i), host: loopback, ports: brokerPorts{broker: port}})
		k.nameServers = append(k.nameServers, address(port+2))
		k.controllers = append(k.controllers, address(port+3))
	}
	steps, err := command(k.dir, peregrineBinary(t), "security", "init", k.dir, "--hosts", strings.Join(hosts, ",")).Output()
	must(t, err)
	password, err := wireclient.ReadSecret(k.dir + "/admin-password")
	must(t, err)
	k.admin.TLS = tlstest.Client(t, tlsconfig.Files{CA: k.dir + "/ca.pem"}).Clone
	k.admin.Credentials = wire.Credentials{AccessKey: "admin", SecretKey: password}
	for _, r := range k.replicas {
		r.security = k.admin
		k.launch(r)
	}
	if nodes > 1 {
		k.awaitInSync()
	}
	for _, step := range []string{"topic create orders", "group create billing", "user create billing",
		"acl grant billing topic:orders group:billing --actions sub,get"} {
		if !strings.Contains(string(steps), step) {
			t.Errorf("%q is not among the steps:\n%s", step, steps)
		}
		k.run(strings.Replace(step, "user create", "user create --password-file admin-password", 1), "")
	}
	for _, line := range []string{"user list", "acl list", "quota set user:billing --consume-bytes 10MiB", "quota delete user:billing"} {
		k.run(line, "")
	}
	k.run("produce orders acknowledged", "")
	return k
}

func (k *lockedDown) launch(r *replica) {
	r.process, _ = launch(k.t, r.dir, nil, "-c", filepath.Join(r.dir, "broker.conf"))
}

// run repeats a command of the administrator until it succeeds and prints want.
func (k *lockedDown) run(line, want string) {
	k.t.Helper()
	await(k.t, line, func() error {
		out, err := command(k.dir, "sh", "-c", `. ./admin.env && "$0" `+line, peregrineBinary(k.t)).CombinedOutput()
		return unless(err == nil && strings.Contains(string(out), want), "%v: %s", err, out)
	})
}

func expectDenied(t *testing.T, as wireclient.Security, addr string, requests ...wireclient.Request) {
	t.Helper()
	for _, r := range requests {
		conn, err := as.Dial(t.Context(), addr, wire.EncodingJSON)
		must(t, err)
		response, err := conn.Do(r, replicaWait)
		if conn.Close(); err != nil || wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
			t.Errorf("request %d of %q to %s: %+v, %v", r.Code, as.Credentials, addr, response, err)
		}
	}
}

// expectSilence requires that the server closes the connection without a byte.
func expectSilence(t *testing.T, as wireclient.Security, addr, input string) {
	t.Helper()
	conn, err := as.DialSocket(t.Context(), addr)
	must(t, err)
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(replicaWait))
	_, _ = conn.Write([]byte(input))
	if n, err := conn.Read(make([]byte, 1)); n > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("%s has accepted %q: %v", addr, input, err)
	}
}

func falseRegistration(name, addr string) wireclient.Request {
	return wireclient.Request{Code: wire.RequestRegisterBroker, Header: wire.RegisterBrokerRequestHeader{BrokerName: name, BrokerAddr: addr,
		HAServerAddr: addr, ClusterName: "DefaultCluster"}, Body: []byte(`{"topicConfigSerializeWrapper":{"topicConfigTable":{` +
		`"A":{"topicName":"A"},"B":{"topicName":"B"}},"dataVersion":{}}}`)}
}

func TestLockedDownNode(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 1)
	k.run("consume orders -g billing --access-key billing", "acknowledged")
	if conn, err := net.Dial("tcp", address(k.replicas[0].ports.broker+1)); err == nil {
		conn.Close()
		t.Error("the HA port is open")
	}
}

func TestLockedDownCluster(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 3)
	k.run("acl grant billing cluster:DefaultCluster --actions update", "")
	master := k.awaitInSync()
	k.attack(master)

	// A slave forwards as a node, but the master judges the client.
	slave := k.others(master)[0]
	slave.createTopic("Forwarded", 1)
	expectDenied(t, wireclient.Security{TLS: k.admin.TLS}, slave.addr(),
		wireclient.Request{Code: wire.RequestDeleteTopicInBroker, Header: wire.TopicRequestHeader{Topic: "orders"}})
	reader := wireclient.Security{TLS: k.admin.TLS, Credentials: k.admin.Credentials}
	reader.Credentials.AccessKey = "billing"
	for _, as := range []wireclient.Security{reader, {TLS: k.admin.TLS}} {
		expectDenied(t, as, slave.addr(), wireclient.Send(SendHeader("orders", 0, ""), []byte("x")))
	}

	k.run("health --max-disk 100 --min-in-sync 3", "leader")
	k.run("config set fileReservedTime=720 --yes --template '{{.to}}'", "720\n720\n720\n")
	k.run("config set fileReservedTime=1 listenPort=1 --yes; test $? = 2", "two commands")
	k.run("config get listenPort", fmt.Sprint(slave.addr(), " has listenPort=", slave.ports.broker))
	k.run("support-bundle bundle.zip", "")
	if all := unzipped(t, k.dir+"/bundle.zip"); !strings.Contains(all, "orders") || strings.Contains(all, k.admin.Credentials.SecretKey) {
		t.Error("the bundle lacks the topic, or has the password")
	}
	const members = `cluster replicas --template '{{.id}} {{.addr}} {{.master}}'`
	member := fmt.Sprint(master.id(), " ", master.addr())
	k.run(members, member+" true")

	// The master loses its disk, and returns by a snapshot.
	master.kill()
	k.run("produce orders later", "")
	k.run(members+"; test $? = 1", member+" false")
	k.run("health --max-disk 100; test $? = 1", "FAIL    replica")
	must(t, os.RemoveAll(master.store()))
	k.launch(master)
	k.awaitInSync()
	k.run(fmt.Sprint("controller elect broker-a ", master.id(), " --yes -a ", k.controllers[0]), "")
	await(t, "the elected master", func() error { return unless(k.awaitInSync() == master, "another one") })
	k.run("consume orders -g billing --access-key billing", "acknowledged")
	k.run("consume orders", "later")
	k.run("cluster drain --undo "+master.addr(), "")
}

// attack is a process on the nodes' own host.
func (k *lockedDown) attack(master *replica) {
	t := k.t
	stranger := wireclient.Security{TLS: k.admin.TLS}
	normal := k.admin
	normal.Credentials.AccessKey = "billing"
	for i, addr := range k.controllers {
		for _, as := range []wireclient.Security{stranger, normal, k.admin} {
			expectDenied(t, as, addr, wireclient.Request{Code: 1001}, wireclient.Request{Code: 1013},
				wireclient.Request{Code: 1003, Header: wire.RegisterBrokerToControllerRequestHeader{ClusterName: "DefaultCluster",
					BrokerName: "broker-a", BrokerID: master.id(), BrokerAddress: "127.0.0.1:1"}},
				wireclient.Request{Code: 904, Header: wire.BrokerHeartbeatRequestHeader{ClusterName: "DefaultCluster",
					BrokerName: "broker-a", BrokerID: new(master.id())}})
			expectDenied(t, as, k.nameServers[i], falseRegistration("broker-a", "127.0.0.1:1"))
			expectDenied(t, as, master.addr(), wireclient.Request{Code: wire.RequestGetSnapshot},
				wireclient.Request{Code: wire.RequestForwardConnection, Body: wire.ForwardConnectionBody{BrokerName: "broker-a"}.Encode()})
		}
		for _, as := range []wireclient.Security{stranger, normal} {
			expectDenied(t, as, addr, wireclient.Request{Code: 1006}, wireclient.Request{Code: 1011},
				wireclient.Request{Code: 1009, Body: []byte("enableElectUncleanMaster=true")},
				wireclient.Request{Code: wire.RequestAddController}, wireclient.Request{Code: wire.RequestRemoveController},
				wireclient.Request{Code: 1002, Header: wire.ElectMasterRequestHeader{BrokerName: "broker-a", DesignateElect: true,
					BrokerID: k.others(master)[0].id()}})
		}
		expectDenied(t, stranger, k.nameServers[i], wireclient.Request{Code: wire.RequestGetAllTopicListFromNameServer})
		hello := fmt.Sprintf(`{"group":"cluster","ids":["n0","n1","n2"],"from":"n%d","to":"n%d"}`, (i+1)%3, i)
		expectSilence(t, stranger, addr, fmt.Sprintf("R\x00%c%s", len(hello), hello))
	}
	ha := address(master.ports.broker + 1)
	slaveHello := [28]byte{3: 1, 15: 99, 19: 2}
	expectSilence(t, wireclient.Security{}, ha, string(slaveHello[:]))
	if _, err := tls.Dial("tcp", ha, &tls.Config{InsecureSkipVerify: true}); err == nil {
		t.Error("the HA port serves a client's handshake")
	}
}

// startTap returns an address that passes connections on to another, and what has passed.
func startTap(t *testing.T, to string) (addr string, seen *testutil.Log) {
	listener, err := net.Listen("tcp", address(0))
	must(t, err)
	t.Cleanup(func() { listener.Close() })
	seen = new(testutil.Log)
	pass := func(to, from net.Conn) {
		_, _ = io.Copy(io.MultiWriter(seen, to), from)
		to.Close()
	}
	go func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			if out, err := net.Dial("tcp", to); err != nil {
				in.Close()
			} else {
				go pass(in, out)
				go pass(out, in)
			}
		}
	}()
	return listener.Addr().String(), seen
}

// The name server has no access control, like Apache's.
func TestFalseBrokersAndListenersLearnNothing(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	ns := address(freePort(t))
	impostor := newReplica(t, false, conf{"brokerName": "impostor", "peregrine.namesrvListen": ns}).start()
	nsTap, toNameServer := startTap(t, ns)
	unlisted, toUnlisted := startTap(t, impostor.addr())
	listed, toListed := startTap(t, impostor.addr())
	for name, addr := range (conf{"unlisted": unlisted, "listed": listed}) {
		r := falseRegistration(name, addr)
		_, err := callOK(dialSigned(t, ns, "", ""), r.Code, r.Header, string(r.Body))
		must(t, err)
	}
	start := func(settings ...conf) *replica {
		r := newReplica(t, false, aclSettings, conf{"namesrvAddr": nsTap, "peregrine.apachePeers": nsTap + "," + listed,
			"peregrine.haAllow": loopback, "peregrine.clusterSecret": clusterSecret,
			"innerClientAuthenticationCredentials": `{"accessKey":"inner","secretKey":"inner-secret"}`})
		r.security.Credentials = wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
		return r.start(settings...)
	}
	master := start()
	ha := address(master.ports.broker + 1)
	haTap, toSlave := startTap(t, ha)
	asSlave := conf{"brokerRole": "SLAVE", "brokerId": "1"}
	slave := start(asSlave, conf{"haMasterAddress": haTap})
	master.createTopic("Confidential", 1)
	await(t, "the record on the slave", func() error {
		log, _ := slave.readLog()
		return unless(strings.Contains(string(log), "Confidential"), "not yet")
	})
	if toSlave.Count(tlsconfig.NodeName) == 0 || toSlave.Count("Confidential") > 0 {
		t.Error("the log is not encrypted")
	}
	expectSilence(t, wireclient.Security{}, ha, string(make([]byte, 8)))

	// The connections of another broker's slave are diverted to this master, on each of its ports.
	for name, settings := range map[string]conf{"by-ha": {"haMasterAddress": haTap}, "by-route": nil} {
		tap, _ := startTap(t, master.addr())
		if settings == nil {
			r := falseRegistration(name, tap)
			h := r.Header.(wire.RegisterBrokerRequestHeader)
			h.HAServerAddr = address(1) // so that the rejection is that of the Remoting port
			r.Header = h
			_, err := callOK(dialSigned(t, ns, "", ""), r.Code, r.Header, string(r.Body))
			must(t, err)
		}
		diverted := start(asSlave, settings, conf{"brokerName": name})
		await(t, "the rejection of the slave "+name, func() error {
			return unless(strings.Contains(LogTail(diverted.process.LogFile), "not a verified node"), "not yet")
		})
		diverted.kill()
	}

	// A proxy asks every registered broker, as for a gRPC route, and forwards to the real one.
	proxy := freePort(t)
	launch(t, t.TempDir(), nil, "proxy", "-n", nsTap, "--bind", loopback, "--http", "off", "peregrine.grpcListen=off",
		fmt.Sprint("remotingListenPort=", proxy), "peregrine.apachePeers="+nsTap+","+listed,
		"peregrine.clusterSecret="+clusterSecret,
		"innerClientAuthenticationCredentials="+master.conf["innerClientAuthenticationCredentials"])
	throughProxy := func(name string) error {
		_, err := callOK(dialSigned(t, address(proxy), "root", "root-secret"), wire.RequestGetMaxOffset, struct {
			Broker string `wire:"bname"`
			Topic  string `wire:"topic"`
			Queue  int32  `wire:"queueId"`
		}{name, "Confidential", 0}, "")
		return err
	}
	await(t, "the proxy", func() error { return throughProxy("broker-a") })
	await(t, "the question to the listed broker", func() error {
		return unless(throughProxy("listed") != nil && toListed.Count(`"code":28`) > 0, "not yet")
	})
	misled := start(asSlave, conf{"brokerName": "unlisted"})
	await(t, "the rejection of the false master", func() error {
		return unless(strings.Contains(LogTail(misled.process.LogFile), "not a verified node"), "not yet")
	})
	if toUnlisted.Count(`"code"`)+toListed.Count("Signature")+toNameServer.Count(`"inner"`) > 0 {
		t.Errorf("a stranger has got a request or a signature:\n%q\n%q", toUnlisted, toListed)
	}

	// A listed master gets a signature, which no node accepts.
	start(asSlave, conf{"brokerName": "listed"})
	await(t, "a signed request", func() error { return unless(toListed.Count("Signature") > 0, "not yet") })
	replayAs(t, master, toListed.String(), wire.RequestGetBrokerRuntimeInfo, wire.RequestAuthListUser)
	inner := wireclient.Security{Credentials: wire.Credentials{AccessKey: "inner", SecretKey: "inner-secret"}}
	expectDenied(t, inner, master.addr(), wireclient.Request{Code: wire.RequestAuthListUser})

	// The request of an admin command is served only once, by all replicas and across restarts.
	create := wireclient.Request{Code: wire.RequestUpdateAndCreateSubscriptionGroup, Body: []byte(`{"groupName":"G"}`),
		Receiver: "broker-a"}
	query := wireclient.Request{Code: wire.RequestGetBrokerHAStatus, Receiver: "broker-a"}
	captured := slices.Concat(captureBound(t, slave, create), captureBound(t, master, query))
	expectNoReplay(t, captured, master.addr(), slave.addr())
	master.kill()
	expectNoReplay(t, captured, master.start().addr())
}

// captureBound sends r several times at once, as the admin commands do, and returns the frames.
func captureBound(t *testing.T, to *replica, r wireclient.Request) (frames [][]byte) {
	tap, seen := startTap(t, to.addr())
	conn, err := to.security.Dial(t.Context(), tap, wire.EncodingJSON)
	must(t, err)
	c := wireclient.New(conn, wireclient.Options{})
	defer c.Close()
	var calls sync.WaitGroup
	for range 4 {
		calls.Go(func() {
			if response, err := c.Do(t.Context(), r); err != nil || response.Code != 0 {
				t.Errorf("request %d: %+v, %v", r.Code, response, err)
			}
		})
	}
	calls.Wait()
	for rest := []byte(seen.String()); len(rest) > 0; {
		frame, size, err := wire.SplitFrame(rest)
		must(t, err)
		if bytes.Contains(frame, []byte("Signature")) {
			frames = append(frames, rest[:size])
		}
		rest = rest[size:]
	}
	must(t, unless(len(frames) > 4, "%d frames", len(frames)))
	return frames
}

// expectNoReplay requires that each server denies all the frames, in their order on one connection.
func expectNoReplay(t *testing.T, frames [][]byte, addrs ...string) {
	t.Helper()
	for _, addr := range addrs {
		conn := dialSigned(t, addr, "", "")
		for _, frame := range frames {
			must(t, conn.WriteRaw(frame, replicaWait))
			if response, err := conn.ReadCommand(replicaWait); err != nil || wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
				t.Errorf("a replay to %s: %+v, %v", addr, response, err)
			}
		}
	}
}

// replayAs requires that the first signed request in some traffic is denied with each of the codes.
func replayAs(t *testing.T, to *replica, traffic string, codes ...wire.RequestCode) {
	t.Helper()
	before, _, _ := strings.Cut(traffic, "Signature")
	frame, _, err := wire.SplitFrame([]byte(traffic[strings.LastIndex(before, `{"code"`)-8:]))
	var cmd wire.Command
	must(t, errors.Join(err, new(wire.Decoder).Decode(frame, &cmd)))
	for _, code := range codes {
		cmd.Code = int32(code)
		conn := dialSigned(t, to.addr(), "", "")
		must(t, conn.WriteRaw(wire.AppendCommand(nil, &cmd), replicaWait))
		if response, err := conn.ReadCommand(replicaWait); err != nil || wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
			t.Errorf("a replay as %d: %+v, %v", code, response, err)
		}
	}
}

// unzipped returns the contents of all files in an archive.
func unzipped(t *testing.T, path string) string {
	archive, err := zip.OpenReader(path)
	must(t, err)
	defer archive.Close()
	var all strings.Builder
	for _, f := range archive.File {
		content, err := f.Open()
		must(t, err)
		_, err = io.Copy(&all, content)
		must(t, err)
	}
	return all.String()
}
