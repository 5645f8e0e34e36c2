package grpc

import (
	"cmp"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/proto"

	"peregrine/broker/front/frontend"
	"peregrine/broker/tables/acl"
	"peregrine/netio/h2"
	"peregrine/wire"
)

// needs is the permission that each method needs, as in wire.SupportedCode.Need. The resources are
// those that the request names. A method that is missing here is for Super users only.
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

// ruleOf returns the rule of a method, or nil without access control.
func (s *Server) ruleOf(m *method) *acl.Rule {
	if s.Access == nil {
		return nil
	}
	request := m.name + "Request" // Apache's whitelists name the type of the request
	if m.name == "Telemetry" {
		request = "TelemetryCommand"
	}
	return s.Access.Rule(m.name, "apache.rocketmq.v2."+request, cmp.Or(needs[m.name], "super"))
}

// authenticate checks the signature of a call before its request is read, and sets c.access.
//
// hot: 0 allocs on success.
func (c *call) authenticate() error {
	rule := c.method.rule
	if rule == nil {
		return nil
	}
	var err *wire.Error
	authorization, dateTime := c.stream.Header(frontend.HeaderAuthorization), c.stream.Header(frontend.HeaderDateTime)
	c.conn.loop.verifier.Established = c.conn.front.Net.Account()
	c.credentials, err = rule.GRPC(&c.conn.loop.verifier, authorization, dateTime, c.conn.server.Now(), c.conn.remote())
	if acl.IsUnauthenticated(err) {
		c.conn.front.Net.Penalize()
	}
	if err == acl.ErrDate && c.method.isConversation {
		// The signature's date is too old. This happens when a gateway replays the metadata of a
		// long-lived Telemetry stream to a new master. The gateway hides UNAUTHENTICATED from the
		// client, so use PERMISSION_DENIED: the client must learn that it has to open a new stream.
		return &callError{h2.PermissionDenied, err.Remark}
	}
	if err != nil {
		return denial(err)
	}
	c.access = &c.credentials
	return c.conn.front.Authenticated(c.access.Account()).OrNil()
}

// resumeAccess applies the current users and policies to a call that has waited. A stream can last
// for days.
//
// hot: 0 allocs on success.
func (c *call) resumeAccess() *wire.Error {
	if c.access == nil {
		return nil
	}
	resumed, err := c.credentials.Resume(c.conn.remote())
	if err == nil {
		c.credentials = resumed
	}
	return err
}

// permitFor returns the permit for names that the call has been authorized for.
func (c *call) permitFor(group, topic string) acl.Permit {
	return acl.Permit{Principal: c.credentials.Principal, Group: group, Topic: topic}
}

// permit returns the permit of a send or a receive. The other calls that go to a worker are
// authorized there, by serveOffLoop.
func (c *call) permit() acl.Permit {
	switch {
	case c.receiver != nil:
		return c.permitFor(c.receiver.pop.Group, c.receiver.pop.Topic)
	case c.sent.topic != nil:
		return c.permitFor("", c.sent.topic.Name())
	}
	return acl.Permit{}
}

// copyAccess returns the call's credentials for a session, which outlives it.
func (c *call) copyAccess() *acl.Call {
	if c.access == nil {
		return nil
	}
	return new(c.credentials)
}

// denial converts a failure of access control, which Apache's proxy always reports as UNAUTHORIZED.
func denial(err *wire.Error) error {
	if err == nil {
		return nil
	}
	return errorf(pb.Code_UNAUTHORIZED, "%s", err.Remark)
}

// authorizeNames checks a group and a topic, as the handler has decoded them. The methods that need
// a group reject an empty name.
//
// hot: 0 allocs on success.
func authorizeNames(call *acl.Call, group, topic []byte) *wire.Error {
	if call == nil {
		return nil
	}
	if len(group) > 0 {
		if err := call.Authorize(acl.Group(group)); err != nil {
			return err
		}
	}
	return call.Authorize(acl.Topic(topic))
}

// authorize checks the topics and the group that a generated message names.
func authorize(call *acl.Call, request proto.Message) error {
	if call == nil {
		return nil
	}
	if command, ok := request.(*pb.TelemetryCommand); ok {
		request = command.GetSettings()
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
	case *pb.HeartbeatRequest:
		// heartbeat ignores the group of a producer, which therefore needs no permission for it.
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
	// Skipping an empty name is safe, because every method that needs a group rejects an empty name
	// later.
	if group.GetName() != "" {
		err = call.Authorize(acl.Group([]byte(group.Name)))
	}
	for i := 0; err == nil && i < len(topics); i++ {
		err = call.Authorize(acl.Topic([]byte(topics[i].GetName())))
	}
	return denial(err)
}
