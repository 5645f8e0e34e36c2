package commands

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/internal/output"
	"peregrine/wire"
	"peregrine/wire/client"
)

// heartbeatInterval is ClientConfig.heartbeatBrokerInterval.
const heartbeatInterval = 30 * time.Second

// requester is one run of request. It must agree with DefaultMQProducerImpl.request.
type requester struct {
	*app
	o             admin.ProduceOptions
	topic         string
	target        admin.Server // gets the request
	raw           bool
	id            string // of the client
	correlationID string
	registered    []admin.Server
	replies       chan *admin.Record // has capacity 1
}

func (a *app) requestCommand() *cobra.Command {
	r := &requester{app: a, o: admin.ProduceOptions{Queue: admin.AllQueues}, replies: make(chan *admin.Record, 1)}
	cmd := a.command("request TOPIC [BODY]", "Send a request message and print its reply (request-reply)", r.run)
	cmd.Long = "Send BODY, or else the whole standard input, as a request. Print the first reply, or fail if\n" +
		"there is none within --timeout."
	cmd.PreRun = func(*cobra.Command, []string) {
		r.id = admin.ClientID()
		nextID := admin.MessageIDs()
		r.correlationID = nextID()
		a.handler = r.receive
	}
	addMessageFlags(cmd.Flags(), &r.o)
	cmd.Flags().BoolVar(&r.raw, "raw", false, "print only the body; control characters are escaped only if the output is a terminal")
	return cmd
}

// receive is the client.Handler for the replies that brokers push.
func (r *requester) receive(_ *client.Client, request *wire.Command) wire.Reply {
	if code := wire.RequestCode(request.Code); code != wire.RequestPushReplyMessageToClient {
		return wire.NotSupported(code)
	}
	var h wire.ReplyMessageRequestHeader
	if err := wire.DecodeHeader(request, &h); err != nil {
		return wire.Reply{Code: wire.ResponseSystemError, Remark: err.Error()}
	}
	reply := &admin.Record{View: message.View{SysFlag: h.SysFlag, Properties: []byte(h.Properties), Body: request.Body,
		BodyCRC: message.BodyCRC(request.Body)}}
	if reply.Property(message.PropertyCorrelationID) == r.correlationID {
		select {
		case r.replies <- reply:
		default:
			// A reply is already waiting. Each group of responders sends a reply, and only the
			// first is used.
		}
	}
	return wire.Reply{}
}

func (r *requester) run(ctx context.Context, args []string) error {
	r.topic = args[0]
	r.o.Properties = append(r.o.Properties, message.PropertyCorrelationID+"="+r.correlationID, message.PropertyReplyToClient+"="+r.id,
		message.PropertyTTL+"="+strconv.FormatInt(r.timeout.Milliseconds(), 10))
	p, err := r.NewProducer(r.topic, r.o)
	if err != nil {
		return err
	}
	if r.raw && r.json {
		return errRawOutput
	}
	body, err := r.body(args[1:])
	if err != nil {
		return err
	}
	if err := p.Connect(ctx); err != nil {
		return err
	}
	r.target = p.Next().Broker
	if err := r.register(ctx); err != nil {
		return err
	}
	began := time.Now()
	if _, err := p.Send(ctx, []byte(body)); err != nil {
		return err
	}
	reply, err := r.await(ctx)
	if err != nil {
		return err
	}
	r.print(reply, time.Since(began))
	r.unregister(ctx)
	return nil
}

func (r *requester) body(args []string) (string, error) {
	switch {
	case len(args) == 0 && !isTerminal(r.stdin):
		return r.readFile(standardStream)
	case len(args) == 0 || args[0] == "":
		return "", admin.Usagef("BODY is missing or empty")
	}
	return args[0], nil
}

// replyBrokers returns the masters to which a responder may send its reply, whatever --broker says.
// The first is the one that gets the request.
func (r *requester) replyBrokers(ctx context.Context) []admin.Server {
	first := r.target
	brokers := []admin.Server{first}
	// The error is ignored. If this lookup fails, a responder cannot find the other brokers either,
	// so its reply comes through the first broker.
	route, _ := r.LookupRoute(ctx, first.Cluster+wire.ReplySuffix)
	for _, d := range route.BrokerDatas {
		if addr := d.BrokerAddrs[0]; addr != "" && d.BrokerName != first.Name {
			brokers = append(brokers, admin.Server{Name: d.BrokerName, Addr: addr})
		}
	}
	return brokers
}

// register sends the heartbeats by which brokers find this client.
func (r *requester) register(ctx context.Context) error {
	body := wire.EncodeBody(wire.HeartbeatData{ClientID: r.id, ConsumerDataSet: []wire.ConsumerData{},
		ProducerDataSet: []wire.ProducerData{{GroupName: admin.ProducerGroup}}})
	r.registered = r.replyBrokers(ctx)
	failures, _ := admin.Each(r.registered, func(b admin.Server) (failure, _ error) {
		_, failure = r.Call(ctx, b, wire.RequestHeartBeat, nil, body)
		return failure, nil
	})
	for _, err := range failures[1:] {
		if err != nil {
			r.note("warning: the reply may be lost: %v", err)
		}
	}
	return failures[0]
}

// unregister ends the run with a round trip on each connection. Its response is read only after the
// reply has been acknowledged; closing before that would fail the responder's send.
func (r *requester) unregister(ctx context.Context) {
	h := wire.UnregisterClientRequestHeader{ClientID: r.id, ProducerGroup: admin.ProducerGroup}
	_, _ = admin.Each(r.registered, func(b admin.Server) (any, error) {
		// The error is ignored, because a broker also unregisters a client whose connection closes.
		_, _ = r.Call(ctx, b, wire.RequestUnregisterClient, h, nil)
		return nil, nil
	})
}

func (r *requester) await(ctx context.Context) (*admin.Record, error) {
	expired := time.After(r.timeout)
	for {
		select {
		case reply := <-r.replies:
			return reply, nil
		case <-expired:
			return nil, fmt.Errorf("the request was stored, but got no reply within %v; check that a responder consumes topic %s, "+
				"or raise --timeout", r.timeout, r.topic)
		case <-time.After(heartbeatInterval):
			if err := r.register(ctx); err != nil {
				return nil, err
			}
		}
	}
}

func (r *requester) print(reply *admin.Record, took time.Duration) {
	if r.raw && !isTerminal(r.stdout) {
		body, _ := r.bodyOf(reply, rawBytesMax)
		r.out.Raw(body)
		return
	}
	m := r.show(reply)
	if r.raw {
		r.out.Line("%s", m.text())
		return
	}
	object := struct {
		Millis     float64           `json:"roundTripMs"`
		Properties map[string]string `json:"properties"`
		Body       string            `json:"body,omitempty"`
		BodyBase64 []byte            `json:"bodyBase64,omitempty"`
		BodyError  string            `json:"bodyError,omitempty"`
	}{float64(took.Microseconds()) / 1000, tableOf(reply.Properties), m.Body, m.BodyBase64, m.BodyError}
	r.out.Table("ROUND-TRIP", "REPLY")
	r.out.Row(object, took.Round(10*time.Microsecond), m.text())
}

// responder is one run of reply.
type responder struct {
	*app
	consumeOptions
	body   []byte // nil to return that of the request
	nextID func() string
}

func (a *app) replyCommand() *cobra.Command {
	r := &responder{app: a}
	cmd := a.command("reply TOPIC [BODY]", "Answer the request messages that arrive in a topic (request-reply)", r.run)
	cmd.Long = "Answer each request in a topic with BODY, or else with its own body, and print it. The command\n" +
		"joins no group, so other responders get the requests too. It runs until it is interrupted.\n\n" + positionHelp
	// Set cannot fail, because "end" is a valid position.
	_ = r.from.Set("end")
	cmd.Flags().Var(&r.from, "from", "the position in each queue at which to start answering requests")
	cmd.Flags().Int64VarP(&r.count, "count", "c", 0, "stop after `N` replies")
	cmd.Flags().StringVarP(&r.tag, "tag", "t", "", "answer only requests with one of these `TAGS`, separated by ||")
	return cmd
}

func (r *responder) run(ctx context.Context, args []string) error {
	filter, err := admin.NewFilter(args[0], r.tag, r.sql)
	switch {
	case err != nil:
		return err
	case r.count < 0:
		return admin.Usagef("--count must not be negative")
	case slices.Contains(args, ""):
		return admin.Usagef("a body must not be empty")
	case len(args) > 1:
		r.body = []byte(args[1])
	}
	queues, err := r.ReadQueues(ctx, args[0], admin.AllQueues)
	if err != nil {
		return err
	}
	requests := &admin.Reader{Client: r.Client, Group: admin.ToolsGroup, Filter: filter, Limit: r.count}
	requests.Cursors, err = r.CursorsAt(ctx, queues, r.from)
	if err != nil {
		return err
	}
	r.nextID = admin.MessageIDs()
	requests.Handle = func(_ *admin.Cursor, request *admin.Record) error {
		answered, err := r.answer(ctx, request)
		if !answered {
			requests.Handled-- // --count is of replies
		}
		return err
	}
	reading, stop := interruptible(ctx)
	defer stop()
	if !r.json {
		r.note("waiting for requests in topic %s", args[0])
	}
	r.out.Table("TIME", "REQUESTER", "REQUEST")
	if err = requests.Read(reading); err == nil && !requests.Full() {
		err = requests.Follow(reading, r.out.Flush)
	}
	return ignoreInterrupt(err)
}

// replyHeader is SendMessageRequestHeaderV2. A wire.SendMessageHeader would be encoded as a send,
// whatever the code of its request.
type replyHeader struct {
	ProducerGroup string `wire:"a,required"`
	Topic         string `wire:"b,required"`
	DefaultTopic  string `wire:"c,required"`
	DefaultQueues int32  `wire:"d,required"`
	QueueID       int32  `wire:"e,required"`
	SysFlag       int32  `wire:"f,required"`
	BornTimestamp int64  `wire:"g,required"`
	Flag          int32  `wire:"h,required"`
	Properties    string `wire:"i"`
	BrokerName    string `wire:"n"`
}

// answer sends the message of MessageUtil.createReplyMessage, if request asks for one.
func (r *responder) answer(ctx context.Context, request *admin.Record) (answered bool, _ error) {
	requester := request.Property(message.PropertyReplyToClient)
	if requester == "" {
		return false, nil
	}
	properties := message.AppendProperty(nil, message.PropertyMsgType, "reply")
	for _, name := range []string{message.PropertyCorrelationID, message.PropertyReplyToClient, message.PropertyTTL} {
		if value := request.Property(name); value != "" {
			properties = message.AppendProperty(properties, name, value)
		}
	}
	properties = message.AppendProperty(properties, message.PropertyUniqKey, r.nextID())
	// The request's broker is the only one that the requester is certain to be connected to.
	h := replyHeader{ProducerGroup: admin.ProducerGroup, Topic: request.Broker.Cluster + wire.ReplySuffix, BrokerName: request.Broker.Name,
		DefaultTopic: wire.AutoCreateTopic, DefaultQueues: admin.AutoCreatedQueues, BornTimestamp: time.Now().UnixMilli(),
		Properties: string(properties)}
	body := r.body
	if body == nil {
		body = request.Body
		h.SysFlag = request.SysFlag & compressionBits
	}
	_, err := r.Call(ctx, request.Broker, wire.RequestSendReplyMessageV2, &h, body)
	// A requester that has left, hangs or sends nonsense must not stop the replies to others.
	if admin.RejectedWith(err, wire.ResponseSystemError) || admin.RejectedWith(err, wire.ResponseMessageIllegal) ||
		errors.Is(err, admin.ErrNoResponse) {
		r.note("warning: the reply to request %s may not have arrived: %v", request.ID(), err)
		return false, nil
	} else if err != nil {
		return false, err
	}
	m := r.show(request)
	r.out.Row(m, output.Time(m.StoreTime), requester, m.text())
	return true, nil
}
