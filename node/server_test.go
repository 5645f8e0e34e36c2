package node

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// testServer is `peregrine serve` in this process, with a Remoting connection to it.
type testServer struct {
	t          testing.TB
	log        testutil.Log
	addr, url  string
	nameServer string
	conn       *client.Conn
	node       *Node
}

func startServer(t testing.TB, settings ...string) *testServer {
	t.Helper()
	s := &testServer{t: t}
	flags := map[string]string{"store": t.TempDir(), "bind": "127.0.0.1", "http": "127.0.0.1:0"}
	if last := len(settings) - 1; last >= 0 && strings.HasPrefix(settings[last], "-c=") { // a broker.conf
		flags["config"] = strings.TrimPrefix(settings[last], "-c=")
		settings = settings[:last]
	}
	settings = append([]string{"listenPort=0",
		"brokerIP1=127.0.0.1", "brokerName=broker-a", "peregrine.namesrvListen=127.0.0.1:0", "peregrine.grpcListen=127.0.0.1:0",
		"mappedFileSizeCommitLog=16777216", "mappedFileSizeConsumeQueue=60000", "maxHashSlotNum=1000", "maxIndexNum=20000"}, settings...)
	server, err := Start(config.Arguments{Flags: flags, Settings: settings}, &s.log)
	s.check(err)
	t.Cleanup(func() {
		if err := server.Stop(); err != nil || t.Failed() {
			t.Errorf("stopped with %v: %s", err, s.log.String())
		}
	})
	s.node = server
	s.addr = server.Addrs().Broker
	s.nameServer = server.Addrs().NameServer
	s.url = strings.TrimSuffix(strings.Replace(server.Addrs().ConsoleURL, "https:", "http:", 1), "/")
	s.conn = s.dial()
	return s
}

// printed waits for output that matches pattern and returns the group of its last match.
func (s *testServer) printed(output *testutil.Log, pattern string) string {
	s.t.Helper()
	var matches [][]string
	testutil.Eventually(s.t, pattern, func() bool {
		matches = regexp.MustCompile(pattern).FindAllStringSubmatch(output.String(), -1)
		return matches != nil
	})
	return matches[len(matches)-1][1]
}

func (s *testServer) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *testServer) dial() *client.Conn {
	conn, err := client.Dial(s.addr, wire.EncodingJSON, time.Minute)
	s.check(err)
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

func (s *testServer) do(conn *client.Conn, r client.Request) *wire.Command {
	s.t.Helper()
	response, err := conn.Do(r, time.Minute)
	s.check(err)
	s.check(client.Check(r.Code, response))
	return response
}

func (s *testServer) call(code wire.RequestCode, header any, body string) *wire.Command {
	s.t.Helper()
	return s.do(s.conn, client.Request{Code: code, Header: header, Body: []byte(body)})
}

// createTopics creates topics with four queues.
func (s *testServer) createTopics(names ...string) {
	var list []string
	for _, name := range names {
		list = append(list, fmt.Sprintf(`{"topicName":%q,"readQueueNums":4,"writeQueueNums":4}`, name))
	}
	s.call(wire.RequestUpdateAndCreateTopicList, nil, `{"topicConfigList":[`+strings.Join(list, ",")+`]}`)
}

func (s *testServer) createGroup(name string) {
	s.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q}`, name))
}

func sendHeaderOf(topic string, queue int32) *wire.SendMessageHeader {
	return &wire.SendMessageHeader{ProducerGroup: []byte("producers"), Topic: []byte(topic), DefaultTopic: []byte("TBW102"),
		DefaultTopicQueueNums: 4, QueueID: queue, BornTimestamp: time.Now().UnixMilli()}
}

func sendRequest(topic string, queue int32, body string, properties ...string) client.Request {
	h := sendHeaderOf(topic, queue)
	for i := 0; i < len(properties); i += 2 {
		h.Properties = message.AppendProperty(h.Properties, properties[i], properties[i+1])
	}
	return client.Send(h, []byte(body))
}

// send sends a message with alternating property names and values, and returns its offset id.
func (s *testServer) send(topic string, queue int32, body string, properties ...string) string {
	s.t.Helper()
	id, _ := s.do(s.conn, sendRequest(topic, queue, body, properties...)).GetExt("msgId")
	return string(id)
}

func pullRequest(group, topic string, queue int32, offset int64, count int32) client.Request {
	return client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte(group), Topic: []byte(topic), QueueID: queue, QueueOffset: offset,
		MaxMsgNums: count, SysFlag: wire.PullSysFlagSubscription | wire.PullSysFlagSuspend, SuspendTimeoutMillis: 30_000,
		Subscription: []byte("*"), ExpressionType: []byte("TAG")})
}

func (s *testServer) commit(group, topic string, queue int32, offset int64) {
	s.t.Helper()
	s.call(wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: queue, CommitOffset: offset}, "")
}

// join connects a client that is a producer and a push consumer of a topic.
func (s *testServer) join(id, group, topic, expression string) {
	s.t.Helper()
	s.do(s.dial(), client.Request{Code: wire.RequestHeartBeat, Body: wire.EncodeBody(wire.HeartbeatData{ClientID: id,
		ProducerDataSet: []wire.ProducerData{{GroupName: "producers"}},
		ConsumerDataSet: []wire.ConsumerData{{GroupName: group, ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
			SubscriptionDataSet: []wire.SubscriptionData{{Topic: topic, SubString: expression, ExpressionType: "TAG"}}}}})})
}

// grpcRoundTrip makes a gRPC client send a message and receive one, without acknowledging it.
func (s *testServer) grpcRoundTrip(id, group, topic string) {
	s.t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+s.printed(&s.log, `"serving gRPC" addr=(\S+)`),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	s.check(err)
	s.t.Cleanup(func() { conn.Close() })
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "x-mq-client-id", id, "x-mq-language", "JAVA", "x-mq-client-version", "5.0.7")
	c := pb.NewMessagingServiceClient(conn)
	ok := func(response interface{ GetStatus() *pb.Status }, err error) {
		s.t.Helper()
		if err != nil || response.GetStatus().GetCode() != pb.Code_OK {
			s.t.Fatal(response, err)
		}
	}
	ok(c.Heartbeat(ctx, &pb.HeartbeatRequest{Group: &pb.Resource{Name: group}, ClientType: pb.ClientType_SIMPLE_CONSUMER}))
	ok(c.SendMessage(ctx, &pb.SendMessageRequest{Messages: []*pb.Message{{Topic: &pb.Resource{Name: topic}, Body: []byte("grpc"),
		SystemProperties: &pb.SystemProperties{MessageId: "01ABCDEF", BornTimestamp: timestamppb.Now(),
			BodyEncoding: pb.Encoding_IDENTITY}}}}))
	stream, err := c.ReceiveMessage(ctx, &pb.ReceiveMessageRequest{Group: &pb.Resource{Name: group}, BatchSize: 1,
		MessageQueue:      &pb.MessageQueue{Topic: &pb.Resource{Name: topic}, Id: -1},
		FilterExpression:  &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "*"},
		InvisibleDuration: durationpb.New(time.Hour), LongPollingTimeout: durationpb.New(20 * time.Second)})
	s.check(err)
	ok(stream.Recv())
	for err == nil {
		_, err = stream.Recv()
	}
}

// get requests a URL, or a path of the HTTP port, with alternating header names and values.
func (s *testServer) get(url string, header ...string) (*http.Response, string) {
	s.t.Helper()
	if url[0] == '/' {
		url = s.url + url
	}
	r, err := http.NewRequest(http.MethodGet, url, nil)
	s.check(err)
	for i := 0; i < len(header); i += 2 {
		if r.Header.Set(header[i], header[i+1]); header[i] == "Host" {
			r.Host = header[i+1]
		}
	}
	r.Close = true
	response, err := http.DefaultClient.Do(r)
	s.check(err)
	defer response.Body.Close()
	var body strings.Builder
	_, err = io.Copy(&body, response.Body)
	s.check(err)
	return response, body.String()
}

// listenAnywhere occupies a loopback port until the end of the test.
func listenAnywhere(t testing.TB) (l net.Listener, port string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	_, port, _ = net.SplitHostPort(l.Addr().String())
	return l, port
}
