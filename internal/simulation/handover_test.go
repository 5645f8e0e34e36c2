package simulation

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// sendsPerNode is the number of messages that each node gets during a handover.
	sendsPerNode = 12
	// lag is how long packets between nodes are held up at a time.
	lag = 2 * time.Millisecond
)

// beginHandover precedes an election or a drain. In a whole cluster, no client may notice that.
func (s *simulation) beginHandover() {
	s.markTroubled(true)
	s.cluster.seamless = s.cluster.planned && !s.conditions().tierMayFail // a store that reopens reads the tier
	if s.cluster.seamless {
		s.history.disturb(fault{handover: true, newMasters: 1})
	} else {
		s.history.disturb(failover())
	}
}

// sender is a further producer at one node, which does not wait for its responses.
type sender struct {
	node  *node
	conn  *client.Conn
	grpc  *grpc.ClientConn // it connects when it is used
	sends []*asyncSend
}

type asyncSend struct {
	*sent
	start func() // does not block, and does not use the model

	opaque   int32
	err      error
	response *pb.SendMessageResponse
	offset   int64
	enter    func() // puts the acknowledgement into the model
}

// sendDuring runs a handover. If that is seamless and its step has a topic, all nodes meanwhile get
// two sends after each gap. With grpc, the second one uses that.
func (s *simulation) sendDuring(st step, handOver func()) {
	if !s.cluster.seamless || !st.has("topic") || s.topic(st) == nil {
		handOver()
		return
	}
	var running sync.WaitGroup
	var senders []*sender
	for _, n := range s.cluster.nodes {
		senders = append(senders, s.newSender(n, st, &running))
	}
	startSends(senders, 0) // these two open the links of both protocols
	startSends(senders, 1)
	s.pause(lag)
	s.trace.handingOver.Store(false)
	running.Go(func() { s.keepSending(senders, max(st.duration("gap"), lag)) })
	handOver()
	s.trace.handingOver.Store(true) // the drain of a slave needs none
	running.Wait()

	var all []*asyncSend
	for _, p := range senders {
		s.collect(p)
		all = append(all, p.sends...)
	}
	s.tick()
	slices.SortFunc(all, func(a, b *asyncSend) int { return cmp.Compare(a.offset, b.offset) })
	for _, a := range all {
		a.enter()
	}
	s.outcome.Forwarded["sends during handovers"] += len(all)
}

func startSends(senders []*sender, round int) {
	for _, p := range senders {
		p.sends[round].start()
	}
}

// keepSending runs on a goroutine. It saves half of the sends for the moment at which the master
// has begun to yield, and the other nodes may not know that yet.
func (s *simulation) keepSending(senders []*sender, gap time.Duration) {
	defer senders[0].node.network.Heal(false)
	for round := 2; round < sendsPerNode; round += 2 {
		for round >= sendsPerNode/2 && !s.trace.handingOver.Load() {
			s.cluster.delayPackets()
		}
		startSends(senders, round)
		startSends(senders, round+1)
		for left := gap; left > 0 && (round >= sendsPerNode/2 || !s.trace.handingOver.Load()); left -= lag {
			s.cluster.delayPackets()
		}
	}
}

// delayPackets delivers what was held up, and holds up some directions between the nodes for lag.
// The network has no latency otherwise, so no request would be on its way when a master yields.
func (c *cluster) delayPackets() {
	c.nodes[0].network.Heal(false)
	for _, from := range c.nodes {
		for _, to := range c.nodes {
			if from.random.IntN(2) == 0 {
				from.network.Cut(from.ip, to.ip)
			}
		}
	}
	time.Sleep(lag)
}

func (s *simulation) newSender(n *node, st step, running *sync.WaitGroup) *sender {
	conn, err := s.dial(n.addr())
	if err != nil {
		s.fail("closed connection", "%s takes no connection: %v", n.name, err)
	}
	p := &sender{node: n, conn: conn, grpc: s.dialGRPC(n)}
	signed := s.signed(context.Background())
	for i := range sendsPerNode {
		form := step{"send"}
		if i%2 == 1 {
			form = append(form, "grpc="+st.text("grpc"))
		}
		a := &asyncSend{sent: s.newMessage(s.topic(st), form)}
		p.sends = append(p.sends, a)
		if !a.overGRPC {
			request := s.sendRequest([]*sent{a.sent}, form)
			a.start = func() { a.opaque, a.err = conn.WriteRequest(request, 0) }
			continue
		}
		request := &pb.SendMessageRequest{Messages: []*pb.Message{a.protobuf()}}
		call := func() {
			ctx, cancel := context.WithTimeout(signed, errorMax)
			defer cancel()
			a.response, a.err = pb.NewMessagingServiceClient(p.grpc).SendMessage(ctx, request)
		}
		a.start = func() { running.Go(call) }
	}
	return p
}

// collect fails unless all sends of p have succeeded, and those over Remoting in their order.
func (s *simulation) collect(p *sender) {
	defer p.conn.Close()
	defer p.grpc.Close()
	last := int64(-1)
	for _, a := range p.sends {
		if a.err != nil || a.overGRPC && a.response.GetStatus().GetCode() != pb.Code_OK {
			s.fail("failed request", "%v fails at %s during a handover: %v, %v", a.sent, p.node.name, a.err, a.response)
		}
		if a.overGRPC {
			a.offset = a.response.Entries[0].Offset
			a.enter = func() { s.stored(a.sent, a.offset, a.position, "") }
			continue
		}
		for a.enter == nil {
			s.readAcknowledgement(p)
		}
		if a.offset <= last {
			s.fail("overtaken send", "%v gets offset %d at %s, and the send before it %d", a.sent, a.offset, p.node.name, last)
		}
		last = a.offset
	}
}

// readAcknowledgement takes the next Remoting response of p. They come in any order.
func (s *simulation) readAcknowledgement(p *sender) {
	cmd, err := p.conn.ReadCommand(errorMax)
	if err != nil {
		s.fail("failed request", "a send at %s gets no response during a handover: %v", p.node.name, err)
	}
	i := slices.IndexFunc(p.sends, func(a *asyncSend) bool { return !a.overGRPC && a.opaque == cmd.Opaque && a.enter == nil })
	if i < 0 {
		s.fail("bad response", "%s responds to the opaque %d, for which no send waits", p.node.name, cmd.Opaque)
	}
	a := p.sends[i]
	if wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
		s.fail("failed request", "%v gets code %d at %s during a handover: %s", a.sent, cmd.Code, p.node.name, cmd.Remark)
	}
	h := header[wire.SendMessageResponseHeader](s, cmd)
	_, position, err := message.ParseOffsetMsgID([]byte(h.MsgID))
	if err != nil {
		s.fail("bad response", "message id %q: %v", h.MsgID, err)
	}
	a.offset = h.QueueOffset
	a.enter = func() { s.stored(a.sent, a.offset, int64(position), "") }
}
