//go:build integration

package cluster

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

func expectDenied(t *testing.T, as wireclient.Security, addr string, requests ...wireclient.Request) {
	t.Helper()
	for _, r := range requests {
		conn, err := as.Dial(t.Context(), addr, wire.EncodingJSON)
		interop.Must(t, err)
		response, err := conn.Do(r, interop.AwaitMax)
		if conn.Close(); err != nil || wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
			t.Errorf("request %d of %q to %s: %+v, %v", r.Code, as.Credentials, addr, response, err)
		}
	}
}

// expectSilence requires that the server closes the connection without a byte.
func expectSilence(t *testing.T, as wireclient.Security, addr, input string) {
	t.Helper()
	conn, err := as.DialSocket(t.Context(), addr)
	interop.Must(t, err)
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(interop.AwaitMax))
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
	k := interop.StartLockedDown(t, 1)
	k.Run("consume orders -g billing --access-key billing", "acknowledged")
	if conn, err := net.Dial("tcp", interop.Address(k.Replicas[0].Ports.Broker+1)); err == nil {
		conn.Close()
		t.Error("the HA port is open")
	}
}

func TestLockedDownCluster(t *testing.T) {
	t.Parallel()
	k := interop.StartLockedDown(t, 3)
	k.Run("acl grant billing cluster:DefaultCluster --actions update", "")
	master := k.AwaitInSync()
	attack(k, master)

	// A slave forwards as a node, but the master judges the client.
	slave := k.Others(master)[0]
	slave.CreateTopic("Forwarded", 1)
	expectDenied(t, wireclient.Security{TLS: k.Admin.TLS}, slave.Addr(),
		wireclient.Request{Code: wire.RequestDeleteTopicInBroker, Header: wire.TopicRequestHeader{Topic: "orders"}})
	reader := wireclient.Security{TLS: k.Admin.TLS, Credentials: k.Admin.Credentials}
	reader.Credentials.AccessKey = "billing"
	for _, as := range []wireclient.Security{reader, {TLS: k.Admin.TLS}} {
		expectDenied(t, as, slave.Addr(), wireclient.Send(interop.SendHeader("orders", 0, ""), []byte("x")))
	}

	k.Run("health --max-disk 100 --min-in-sync 3", "leader")
	k.Run("config set fileReservedTime=720 --yes --template '{{.to}}'", "720\n720\n720\n")
	k.Run("config set fileReservedTime=1 listenPort=1 --yes; test $? = 2", "two commands")
	k.Run("config get listenPort", fmt.Sprint(slave.Addr(), " has listenPort=", slave.Ports.Broker))
	k.Run("support-bundle bundle.zip", "")
	if all := interop.Unzipped(t, k.Dir+"/bundle.zip"); !strings.Contains(all, "orders") ||
		strings.Contains(all, k.Admin.Credentials.SecretKey) {
		t.Error("the bundle lacks the topic, or has the password")
	}
	const members = `cluster replicas --template '{{.id}} {{.addr}} {{.master}}'`
	member := fmt.Sprint(master.ID(), " ", master.Addr())
	k.Run(members, member+" true")

	// The master loses its disk, and returns by a snapshot.
	master.Kill()
	k.Run("produce orders later", "")
	k.Run(members+"; test $? = 1", member+" false")
	k.Run("health --max-disk 100; test $? = 1", "FAIL    replica")
	interop.Must(t, os.RemoveAll(master.Store()))
	k.Launch(master)
	k.AwaitInSync()
	k.Run(fmt.Sprint("controller elect broker-a ", master.ID(), " --yes -a ", k.Controllers[0]), "")
	interop.Await(t, "the elected master", func() error { return interop.Unless(k.AwaitInSync() == master, "another one") })
	k.Run("consume orders -g billing --access-key billing", "acknowledged")
	k.Run("consume orders", "later")
	k.Run("cluster drain --undo "+master.Addr(), "")
}

// attack is a process on the nodes' own host.
func attack(k *interop.LockedDown, master *interop.Replica) {
	t := k.T
	stranger := wireclient.Security{TLS: k.Admin.TLS}
	normal := k.Admin
	normal.Credentials.AccessKey = "billing"
	for i, addr := range k.Controllers {
		for _, as := range []wireclient.Security{stranger, normal, k.Admin} {
			expectDenied(t, as, addr, wireclient.Request{Code: 1001}, wireclient.Request{Code: 1013},
				wireclient.Request{Code: 1003, Header: wire.RegisterBrokerToControllerRequestHeader{ClusterName: "DefaultCluster",
					BrokerName: "broker-a", BrokerID: master.ID(), BrokerAddress: "127.0.0.1:1"}},
				wireclient.Request{Code: 904, Header: wire.BrokerHeartbeatRequestHeader{ClusterName: "DefaultCluster",
					BrokerName: "broker-a", BrokerID: new(master.ID())}})
			expectDenied(t, as, k.NameServers[i], falseRegistration("broker-a", "127.0.0.1:1"))
			expectDenied(t, as, master.Addr(), wireclient.Request{Code: wire.RequestGetSnapshot},
				wireclient.Request{Code: wire.RequestForwardConnection, Body: wire.ForwardConnectionBody{BrokerName: "broker-a"}.Encode()})
		}
		for _, as := range []wireclient.Security{stranger, normal} {
			expectDenied(t, as, addr, wireclient.Request{Code: 1006}, wireclient.Request{Code: 1011},
				wireclient.Request{Code: 1009, Body: []byte("enableElectUncleanMaster=true")},
				wireclient.Request{Code: wire.RequestAddController}, wireclient.Request{Code: wire.RequestRemoveController},
				wireclient.Request{Code: 1002, Header: wire.ElectMasterRequestHeader{BrokerName: "broker-a", DesignateElect: true,
					BrokerID: k.Others(master)[0].ID()}})
		}
		expectDenied(t, stranger, k.NameServers[i], wireclient.Request{Code: wire.RequestGetAllTopicListFromNameServer})
		hello := fmt.Sprintf(`{"group":"cluster","ids":["n0","n1","n2"],"from":"n%d","to":"n%d"}`, (i+1)%3, i)
		expectSilence(t, stranger, addr, fmt.Sprintf("R\x00%c%s", len(hello), hello))
	}
	ha := interop.Address(master.Ports.Broker + 1)
	slaveHello := [28]byte{3: 1, 15: 99, 19: 2}
	expectSilence(t, wireclient.Security{}, ha, string(slaveHello[:]))
	if _, err := tls.Dial("tcp", ha, &tls.Config{InsecureSkipVerify: true}); err == nil {
		t.Error("the HA port serves a client's handshake")
	}
}

// startTap returns an address that passes connections on to another, and what has passed.
func startTap(t *testing.T, to string) (addr string, seen *testutil.Log) {
	listener, err := net.Listen("tcp", interop.Address(0))
	interop.Must(t, err)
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
	interop.PeregrineOnly(t)
	ns := interop.Address(interop.FreeBrokerPort(t))
	impostor := interop.NewReplica(t, false, interop.Conf{"brokerName": "impostor", "peregrine.namesrvListen": ns}).Start()
	nsTap, toNameServer := startTap(t, ns)
	unlisted, toUnlisted := startTap(t, impostor.Addr())
	listed, toListed := startTap(t, impostor.Addr())
	for name, addr := range (interop.Conf{"unlisted": unlisted, "listed": listed}) {
		r := falseRegistration(name, addr)
		_, err := interop.CallOK(interop.DialSigned(t, ns, "", ""), r.Code, r.Header, string(r.Body))
		interop.Must(t, err)
	}
	start := func(settings ...interop.Conf) *interop.Replica {
		r := interop.NewReplica(t, false, interop.ACLSettings, interop.Conf{"namesrvAddr": nsTap, "peregrine.apachePeers": nsTap +
			"," + listed,
			"peregrine.haAllow": interop.Loopback, "peregrine.clusterSecret": interop.ClusterSecret,
			"innerClientAuthenticationCredentials": `{"accessKey":"inner","secretKey":"inner-secret"}`})
		r.Security.Credentials = wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
		return r.Start(settings...)
	}
	master := start()
	ha := interop.Address(master.Ports.Broker + 1)
	haTap, toSlave := startTap(t, ha)
	asSlave := interop.Conf{"brokerRole": "SLAVE", "brokerId": "1"}
	slave := start(asSlave, interop.Conf{"haMasterAddress": haTap})
	master.CreateTopic("Confidential", 1)
	interop.Await(t, "the record on the slave", func() error {
		log, _ := slave.ReadLog()
		return interop.Unless(strings.Contains(string(log), "Confidential"), "not yet")
	})
	if toSlave.Count(tlsconfig.NodeName) == 0 || toSlave.Count("Confidential") > 0 {
		t.Error("the log is not encrypted")
	}
	expectSilence(t, wireclient.Security{}, ha, string(make([]byte, 8)))

	// The connections of another broker's slave are diverted to this master, on each of its ports.
	for name, settings := range map[string]interop.Conf{"by-ha": {"haMasterAddress": haTap}, "by-route": nil} {
		tap, _ := startTap(t, master.Addr())
		if settings == nil {
			r := falseRegistration(name, tap)
			h := r.Header.(wire.RegisterBrokerRequestHeader)
			h.HAServerAddr = interop.Address(1) // so that the rejection is that of the Remoting port
			r.Header = h
			_, err := interop.CallOK(interop.DialSigned(t, ns, "", ""), r.Code, r.Header, string(r.Body))
			interop.Must(t, err)
		}
		diverted := start(asSlave, settings, interop.Conf{"brokerName": name})
		interop.Await(t, "the rejection of the slave "+name, func() error {
			return interop.Unless(strings.Contains(interop.LogTail(diverted.Process.LogFile), "not a verified node"), "not yet")
		})
		diverted.Kill()
	}

	// A proxy asks every registered broker, as for a gRPC route, and forwards to the real one.
	proxy := interop.FreeBrokerPort(t)
	interop.Launch(t, t.TempDir(), nil, "proxy", "-n", nsTap, "--bind", interop.Loopback, "--http", "off", "peregrine.grpcListen=off",
		fmt.Sprint("remotingListenPort=", proxy), "peregrine.apachePeers="+nsTap+","+listed,
		"peregrine.clusterSecret="+interop.ClusterSecret,
		"innerClientAuthenticationCredentials="+master.Conf["innerClientAuthenticationCredentials"])
	throughProxy := func(name string) error {
		_, err := interop.CallOK(interop.DialSigned(t, interop.Address(proxy), "root", "root-secret"), wire.RequestGetMaxOffset, struct {
			Broker string `wire:"bname"`
			Topic  string `wire:"topic"`
			Queue  int32  `wire:"queueId"`
		}{name, "Confidential", 0}, "")
		return err
	}
	interop.Await(t, "the proxy", func() error { return throughProxy("broker-a") })
	interop.Await(t, "the question to the listed broker", func() error {
		return interop.Unless(throughProxy("listed") != nil && toListed.Count(`"code":28`) > 0, "not yet")
	})
	misled := start(asSlave, interop.Conf{"brokerName": "unlisted"})
	interop.Await(t, "the rejection of the false master", func() error {
		return interop.Unless(strings.Contains(interop.LogTail(misled.Process.LogFile), "not a verified node"), "not yet")
	})
	if toUnlisted.Count(`"code"`)+toListed.Count("Signature")+toNameServer.Count(`"inner"`) > 0 {
		t.Errorf("a stranger has got a request or a signature:\n%q\n%q", toUnlisted, toListed)
	}

	// A listed master gets a signature, which no node accepts.
	start(asSlave, interop.Conf{"brokerName": "listed"})
	interop.Await(t, "a signed request", func() error { return interop.Unless(toListed.Count("Signature") > 0, "not yet") })
	replayAs(t, master, toListed.String(), wire.RequestGetBrokerRuntimeInfo, wire.RequestAuthListUser)
	inner := wireclient.Security{Credentials: wire.Credentials{AccessKey: "inner", SecretKey: "inner-secret"}}
	expectDenied(t, inner, master.Addr(), wireclient.Request{Code: wire.RequestAuthListUser})

	// The request of an admin command is served only once, by all replicas and across restarts.
	create := wireclient.Request{Code: wire.RequestUpdateAndCreateSubscriptionGroup, Body: []byte(`{"groupName":"G"}`),
		Receiver: "broker-a"}
	query := wireclient.Request{Code: wire.RequestGetBrokerHAStatus, Receiver: "broker-a"}
	captured := slices.Concat(captureBound(t, slave, create), captureBound(t, master, query))
	expectNoReplay(t, captured, master.Addr(), slave.Addr())
	master.Kill()
	expectNoReplay(t, captured, master.Start().Addr())
}

// captureBound sends r several times at once, as the admin commands do, and returns the frames.
func captureBound(t *testing.T, to *interop.Replica, r wireclient.Request) (frames [][]byte) {
	tap, seen := startTap(t, to.Addr())
	conn, err := to.Security.Dial(t.Context(), tap, wire.EncodingJSON)
	interop.Must(t, err)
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
		interop.Must(t, err)
		if bytes.Contains(frame, []byte("Signature")) {
			frames = append(frames, rest[:size])
		}
		rest = rest[size:]
	}
	interop.Must(t, interop.Unless(len(frames) > 4, "%d frames", len(frames)))
	return frames
}

// expectNoReplay requires that each server denies all the frames, in their order on one connection.
func expectNoReplay(t *testing.T, frames [][]byte, addrs ...string) {
	t.Helper()
	for _, addr := range addrs {
		conn := interop.DialSigned(t, addr, "", "")
		for _, frame := range frames {
			interop.Must(t, conn.WriteRaw(frame, interop.AwaitMax))
			if response, err := conn.ReadCommand(interop.AwaitMax); err != nil ||
				wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
				t.Errorf("a replay to %s: %+v, %v", addr, response, err)
			}
		}
	}
}

// replayAs requires that the first signed request in some traffic is denied with each of the codes.
func replayAs(t *testing.T, to *interop.Replica, traffic string, codes ...wire.RequestCode) {
	t.Helper()
	before, _, _ := strings.Cut(traffic, "Signature")
	frame, _, err := wire.SplitFrame([]byte(traffic[strings.LastIndex(before, `{"code"`)-8:]))
	var cmd wire.Command
	interop.Must(t, errors.Join(err, new(wire.Decoder).Decode(frame, &cmd)))
	for _, code := range codes {
		cmd.Code = int32(code)
		conn := interop.DialSigned(t, to.Addr(), "", "")
		interop.Must(t, conn.WriteRaw(wire.AppendCommand(nil, &cmd), interop.AwaitMax))
		if response, err := conn.ReadCommand(interop.AwaitMax); err != nil ||
			wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
			t.Errorf("a replay as %d: %+v, %v", code, response, err)
		}
	}
}
