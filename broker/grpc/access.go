package grpc

import (
	"context"
	"net/netip"
	"path"
	"slices"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"peregrine/broker/acl"
	"peregrine/wire"
)

// needs is the permission that each method needs, as in wire.SupportedCode.Need. authorize finds
// the resources in the request. A method that is missing here is for Super users only.
var needs = map[string]string{
	"QueryRoute":                      "Pub/Sub body",
	"Heartbeat":                       "Sub body",
	"SendMessage":                     "Pub body",
	"QueryAssignment":                 "Sub body",
	"ReceiveMessage":                  "Sub body",
	"AckMessage":                      "Sub body",
	"ForwardMessageToDeadLetterQueue": "Sub body",
	"PullMessage":                     "Sub body",
	"UpdateOffset":                    "Sub/Update body",
	"GetOffset":                       "Sub/Get body",
	"QueryOffset":                     "Sub/Get body",
	"EndTransaction":                  "Pub body",
	"Telemetry":                       "Sub body", // a producer's settings need Pub
	"NotifyClientTermination":         "Sub body",
	"ChangeInvisibleDuration":         "Sub body",
	"RecallMessage":                   "Pub body",
	"SyncLiteSubscription":            "Sub body",
	"ServerReflectionInfo":            "user",
}

// buildRules prepares access control, if it is on.
func (s *Server) buildRules() {
	if s.Access == nil {
		return
	}
	s.rules = map[string]*acl.Rule{"": s.Access.Rule("unknown method", "", "super")}
	s.proxies, _ = s.Config.Get().TrustedProxyPrefixes() // checked at startup
	for method, need := range needs {
		request := method + "Request" // Apache's whitelists name the type of the request
		if method == "Telemetry" {
			request = "TelemetryCommand"
		}
		s.rules[method] = s.Access.Rule(method, "apache.rocketmq.v2."+request, need)
	}
}

type accessKey struct{}

// accessOf returns the authenticated call, or nil without access control.
func accessOf(ctx context.Context) *acl.Call {
	call, _ := ctx.Value(accessKey{}).(*acl.Call)
	return call
}

// authenticate checks the signature of a call before its request is read, and returns the context
// for accessOf.
func (s *Server) authenticate(ctx context.Context, method string) (context.Context, error) {
	if s.Access == nil {
		return ctx, nil
	}
	c := connOf(ctx)
	peer, _ := netip.ParseAddrPort(c.RemoteAddr().String())
	peer = netip.AddrPortFrom(peer.Addr().Unmap(), peer.Port())
	if peer != c.remote && !slices.ContainsFunc(s.proxies, func(p netip.Prefix) bool { return p.Contains(peer.Addr()) }) {
		defer c.Close()
		return ctx, denial(s.Access.RejectProxy(peer, c.remote))
	}
	rule := s.rules[method]
	if rule == nil {
		rule = s.rules[""]
	}
	call, err := rule.GRPC(header(ctx, "authorization"), header(ctx, "x-mq-date-time"), c.remote)
	return context.WithValue(ctx, accessKey{}, call), denial(err)
}

// denial converts a failure of access control, which Apache's proxy always reports as UNAUTHORIZED.
func denial(err *wire.Error) error {
	if err == nil {
		return nil
	}
	return errorf(pb.Code_UNAUTHORIZED, "%s", err.Remark)
}

// authorize checks the topics and the group that a request names.
func authorize(call *acl.Call, request any) error {
	if call == nil {
		return nil
	}
	var group *pb.Resource
	var topics []*pb.Resource
	if r, ok := request.(interface{ GetGroup() *pb.Resource }); ok {
		group = r.GetGroup()
	}
	switch r := request.(type) {
	case interface{ GetTopic() *pb.Resource }:
		topics = append(topics, r.GetTopic())
	case interface{ GetMessageQueue() *pb.MessageQueue }:
		topics = append(topics, r.GetMessageQueue().GetTopic())
	case *pb.SendMessageRequest:
		for _, m := range r.Messages {
			topics = append(topics, m.Topic)
		}
	case *pb.HeartbeatRequest:
		if r.ClientType == pb.ClientType_PRODUCER {
			group = nil
		}
	case *pb.Settings:
		if r.GetPublishing() != nil {
			call, topics = call.For(acl.Pub), r.GetPublishing().Topics
		}
		group = r.GetSubscription().GetGroup()
		for _, entry := range r.GetSubscription().GetSubscriptions() {
			topics = append(topics, entry.Topic)
		}
	}
	var err *wire.Error
	if group.GetName() != "" { // the methods that need a group reject an empty name
		err = call.Authorize(acl.Group([]byte(group.Name)))
	}
	for i := 0; err == nil && i < len(topics); i++ {
		err = call.Authorize(acl.Topic([]byte(topics[i].GetName())))
	}
	return denial(err)
}

// guardedStream authorizes each request of a stream.
type guardedStream struct {
	grpc.ServerStream
	ctx context.Context
}

// serveGuarded runs the handler of a streaming call under access control.
func (s *Server) serveGuarded(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	ctx, err := s.authenticate(stream.Context(), path.Base(info.FullMethod))
	if err == nil {
		err = handler(server, guardedStream{stream, ctx})
	}
	denied, ok := err.(*statusError)
	if !ok {
		return err
	}
	s.failed.Add(1)
	if info.FullMethod == pb.MessagingService_ReceiveMessage_FullMethodName {
		return stream.SendMsg(&pb.ReceiveMessageResponse{Content: &pb.ReceiveMessageResponse_Status{Status: statusOf(err)}})
	}
	return status.Error(codes.Unauthenticated, validText(denied.text))
}

func (s guardedStream) Context() context.Context { return s.ctx }

// RecvMsg applies the current users and policies, since a stream can last for days.
func (s guardedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	call, err := accessOf(s.ctx).Resume(connOf(s.ctx).remote)
	if err != nil {
		return denial(err)
	}
	if command, ok := m.(*pb.TelemetryCommand); ok {
		m = command.GetSettings()
	}
	return authorize(&call, m)
}

// sessionKey identifies the session of a call. It includes the user, so that one user cannot end or
// take over the session of another by repeating its client id.
func sessionKey(ctx context.Context) string {
	if call := accessOf(ctx); call != nil {
		return call.Username() + "\x00" + clientID(ctx)
	}
	return clientID(ctx)
}
