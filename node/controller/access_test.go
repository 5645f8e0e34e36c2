package controller

import (
	"crypto/tls"
	"crypto/x509"
	"math"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	"peregrine/wire/client"
)

func startVerifying(t *testing.T, n int, settings ...string) *cluster {
	k := newCluster(t, n)
	k.tls, k.security.Peers = tlstest.Node(t, append(settings, tlstest.ClusterSecret)...)
	for i := range n {
		k.start(i)
	}
	k.leader()
	return k
}

func TestListedHostIsOnlyABroker(t *testing.T) {
	t.Parallel()
	k := startVerifying(t, 2, "peregrine.apachePeers=127.0.0.1")
	k.stop(0)
	k.start(0, "peregrine.controllerAllow=127.0.0.1")
	dial := func() *client.Conn {
		conn, err := client.Dial(k.nodes[0].Addr(), wire.EncodingJSON, time.Minute)
		testutil.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	// A new request is denied until it is listed here as one that a broker of Apache RocketMQ
	// sends.
	ofApache := []wire.RequestCode{1001, 1003, 1004, 1005, 1006, 1010, 1012, 1013}
	requests := map[*client.Request]bool{
		{Code: 1002, Header: wire.ElectMasterRequestHeader{BrokerName: "a"}}:                       false,
		{Code: 1002, Header: wire.ElectMasterRequestHeader{BrokerName: "a", DesignateElect: true}}: true,
	}
	for _, row := range wire.SupportedCodes() {
		if row.ServedBy == wire.ByController && row.Code != 1002 {
			requests[&client.Request{Code: row.Code}] = !slices.Contains(ofApache, row.Code)
		}
	}
	for r, denied := range requests {
		response, err := dial().Do(*r, time.Minute)
		if testutil.Must(t, err); (response.Code == 16) != denied {
			t.Errorf("%+v: code %d", r, response.Code)
		}
	}
	socket := dial().NetConn()
	testutil.Must(t, writeGreeting(socket, hello{Group: "g", IDs: k.nodes[0].ids, From: "n1", To: "n0"}))
	if readGreeting(socket, new(welcome)) == nil {
		t.Error("it may speak Raft")
	}
}

func TestBoundRequestIsServedOnce(t *testing.T) {
	t.Parallel()
	k := startVerifying(t, 1)
	conn, err := client.Dial(k.nodes[0].Addr(), wire.EncodingJSON, time.Minute)
	testutil.Must(t, err)
	defer conn.Close()
	send := func(nonce string, want int32) *wire.Command {
		signer := wire.NewSigner(wire.Credentials{AccessKey: "root"})
		signer.Binding = &wire.Binding{Receiver: wire.ReceiverAny, Nonce: nonce, Sequence: 1}
		unsigned := wire.AppendRequest(nil, wire.EncodingJSON, 1005, 1, 0, wire.LanguageGo, wire.Version, nil, nil)
		frame, err := signer.AppendSigned(nil, unsigned)
		testutil.Must(t, err)
		testutil.Must(t, conn.WriteRaw(frame, time.Minute))
		response, err := conn.ReadCommand(time.Minute)
		if err != nil || response.Code != want {
			t.Fatalf("%+v, %v; want code %d", response, err, want)
		}
		return response
	}
	nonce := wire.NonceOf(send("", 16))
	send(nonce, 0)
	send(nonce, 16)
}

func TestStrangersCannotDisplaceAHandshake(t *testing.T) {
	t.Parallel()
	k := startVerifying(t, 1)
	socket, err := net.Dial("tcp", k.nodes[0].Addr())
	testutil.Must(t, err)
	defer socket.Close()
	flood := func(first, addresses int) {
		var last net.Conn
		for i := range 100 {
			from := net.IPv4(127, 0, 0, byte(first+i%addresses))
			conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: from}}).Dial("tcp", k.nodes[0].Addr())
			testutil.Must(t, err)
			t.Cleanup(func() { conn.Close() })
			last = conn
		}
		_, err := client.NewConn(last, wire.EncodingJSON).Do(client.Request{Code: 1005}, time.Minute) // so all were accepted
		testutil.Must(t, err)
	}
	flood(9, 1)
	config, err := k.security.Peers.ClientConfig()
	testutil.Must(t, err)
	config.VerifyPeerCertificate = func([][]byte, [][]*x509.Certificate) error {
		flood(1, 1) // from the node's own host, in the middle of its handshake
		flood(10, 100)
		return nil
	}
	response, err := client.NewConn(tls.Client(socket, config), wire.EncodingJSON).Do(client.Request{Code: 1009}, time.Minute)
	testutil.Must(t, err)
	testutil.Must(t, client.Check(1009, response))
}

func TestRaftStoresNothingThatItCannotApply(t *testing.T) {
	t.Parallel()
	k := startVerifying(t, 2)
	peer := k.nodes[1].transport.NetworkTransport
	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte("n1"), Addr: []byte("n1")}
	const term = 1000
	sent := 0
	refused := func(err error) {
		t.Helper()
		if sent++; err == nil || k.log.Count("refused a Raft request") != sent || k.nodes[0].Status().Term >= term {
			t.Fatalf("request %d: %v", sent, err)
		}
	}
	for _, entry := range []*raft.Log{
		nil,
		{Index: 2, Term: term, Type: raft.LogConfiguration, Data: []byte("junk")},
		{Index: 2, Term: term, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(raft.Configuration{})},
		{Index: 2, Term: term, Type: raft.LogAddPeerDeprecated},
		{Index: 2, Term: term, Type: 99},
		{Index: 2, Term: term, Data: []byte("{")},
		{Index: 2, Term: term, Data: []byte(`{"op":"other"}`)},
		{Index: 500, Term: term, Type: raft.LogNoop},
	} {
		refused(peer.AppendEntries("n0", "n0", &raft.AppendEntriesRequest{RPCHeader: header, Term: term, PrevLogEntry: 1, PrevLogTerm: 1,
			Entries: []*raft.Log{entry}, LeaderCommitIndex: 500}, new(raft.AppendEntriesResponse)))
	}
	refused(peer.AppendEntries("n0", "n0", &raft.AppendEntriesRequest{RPCHeader: header, Term: math.MaxUint64},
		new(raft.AppendEntriesResponse)))
	members := raft.EncodeConfiguration(k.nodes[0].origin.firstEntry())
	for data, configuration := range map[string][]byte{"{}": []byte("junk"), "junk": members, `{"groups":{"a":null}}`: members} {
		refused(peer.InstallSnapshot("n0", "n0", &raft.InstallSnapshotRequest{RPCHeader: header, SnapshotVersion: 1, Term: term,
			LastLogIndex: 500, LastLogTerm: term, Configuration: configuration, Size: int64(len(data))},
			new(raft.InstallSnapshotResponse), strings.NewReader(data)))
	}
	k.stop(0)
	k.start(0)
	k.commit(applyID("a", 1, "h:1"))
}
