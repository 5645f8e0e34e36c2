package grpc

import (
	"errors"
	"fmt"
	"strings"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/pop"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/netio/h2"
	"peregrine/wire"
)

// statusOK is shared by all responses and must not be modified.
var statusOK = &pb.Status{Code: pb.Code_OK, Message: "OK"}

// statusError is a failure that travels in a response's status field, while the call succeeds.
type statusError struct {
	code pb.Code
	text string
}

func (e *statusError) Error() string { return e.text }

// callError is a failure of the call itself, with a gRPC status code.
type callError struct {
	code h2.Code
	text string
}

func (e *callError) Error() string { return e.text }

var (
	errSlave = errorf(pb.Code_HA_NOT_AVAILABLE, "this broker is not the master; query the route again")

	errDeadline   = &callError{h2.DeadlineExceeded, "the deadline has passed"}
	errPanic      = &callError{h2.Internal, "internal error; see the broker's log"}
	errOneRequest = &callError{h2.Internal, "the method takes exactly one request"}
)

func errorf(code pb.Code, format string, args ...any) error {
	return &statusError{code, fmt.Sprintf(format, args...)}
}

// brokerCodes maps the broker's response codes (ResponseBuilder). Others are internal errors.
// Unlike there, a rejection of the content is not one, since repeating it cannot help.
var brokerCodes = map[wire.ResponseCode]pb.Code{
	wire.ResponseMessageIllegal:            pb.Code_BAD_REQUEST,
	wire.ResponseInvalidParameter:          pb.Code_BAD_REQUEST,
	wire.ResponseIllegalOperation:          pb.Code_BAD_REQUEST,
	wire.ResponseSystemBusy:                pb.Code_TOO_MANY_REQUESTS,
	wire.ResponsePollingFull:               pb.Code_TOO_MANY_REQUESTS,
	wire.ResponseRequestCodeNotSupported:   pb.Code_NOT_IMPLEMENTED,
	wire.ResponseFlushSlaveTimeout:         pb.Code_SLAVE_PERSISTENCE_TIMEOUT,
	wire.ResponseSlaveNotAvailable:         pb.Code_HA_NOT_AVAILABLE,
	wire.ResponseFlushDiskTimeout:          pb.Code_MASTER_PERSISTENCE_TIMEOUT,
	wire.ResponseNoPermission:              pb.Code_FORBIDDEN,
	wire.ResponseTopicNotExist:             pb.Code_TOPIC_NOT_FOUND,
	wire.ResponseSubscriptionParseFailed:   pb.Code_ILLEGAL_FILTER_EXPRESSION,
	wire.ResponseSubscriptionGroupNotExist: pb.Code_CONSUMER_GROUP_NOT_FOUND,

	wire.ResponseLMQQuotaExceeded:              pb.Code_LITE_TOPIC_QUOTA_EXCEEDED,
	wire.ResponseLiteSubscriptionQuotaExceeded: pb.Code_LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
}

// invalidHandle begins the text for a bad handle. The SDKs report a status code only as a number,
// so applications look for its name there.
const invalidHandle = "INVALID_RECEIPT_HANDLE: receipt_handle: "

// statusOf converts a *statusError, a *wire.Error or nil.
func statusOf(err error) *pb.Status {
	if err == nil {
		return statusOK
	}
	code, text := pb.Code_INTERNAL_SERVER_ERROR, err.Error()
	if e, ok := errors.AsType[*statusError](err); ok {
		code = e.code
	} else if e, ok := errors.AsType[*wire.Error](err); e == pop.ErrStaleHandle {
		code, text = pb.Code_INVALID_RECEIPT_HANDLE, invalidHandle+e.Remark
	} else if ok {
		if text = e.Remark; brokerCodes[e.Code] != 0 {
			code = brokerCodes[e.Code]
		}
	}
	return &pb.Status{Code: code, Message: validText(text)}
}

// validText replaces invalid UTF-8, which stored text may contain and protobuf strings may not.
func validText(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }

// resourceOf converts a generated message, which may be nil.
func resourceOf(r *pb.Resource) resource {
	return resource{namespace: []byte(r.GetResourceNamespace()), name: []byte(r.GetName())}
}

// checkTopic validates the name of a topic that a client uses (GrpcValidator.validateTopic). found
// is nil if the topic does not exist.
//
// hot: 0 allocs for a topic that exists.
func (s *Server) checkTopic(topic resource) (name string, found *topics.Topic, err error) {
	if found = s.Topics.Lookup(topic.name); found != nil {
		name = found.Name()
	} else {
		name = string(topic.name)
	}
	if err := topics.CheckName(name); err != nil {
		return "", nil, errorf(pb.Code_ILLEGAL_TOPIC, "topic: %s", err.Remark)
	}
	// Responses repeat the namespace, so its length must be bounded.
	if len(topic.namespace) > hostBytesMax {
		return "", nil, errorf(pb.Code_ILLEGAL_TOPIC, "topic: resource_namespace is longer than %d bytes", hostBytesMax)
	}
	if err := s.Topics.CheckNamespace(found, topic.namespace); err != nil {
		return "", nil, err
	}
	if s.Topics.IsSystemName(topic.name) {
		return "", nil, errorf(pb.Code_ILLEGAL_TOPIC, "topic: %s is a system topic", name)
	}
	return name, found, nil
}

// checkGroup validates the name of a consumer group (GrpcValidator.validateConsumerGroup).
//
// hot: 0 allocs for a group that exists.
func (s *Server) checkGroup(group resource) (name string, err error) {
	if found := s.Groups.Lookup(group.name); found != nil {
		name = found.Name()
	} else {
		name = string(group.name)
	}
	if err := groups.CheckName(name); err != nil {
		return "", errorf(pb.Code_ILLEGAL_CONSUMER_GROUP, "group: %s", err.Remark)
	}
	if strings.HasPrefix(name, "CID_RMQ_SYS_") {
		return "", errorf(pb.Code_ILLEGAL_CONSUMER_GROUP, "group: %s is a system group", name)
	}
	return name, nil
}

// checkConsumer returns names that do not alias the request.
//
// hot: 0 allocs if both exist.
func (s *Server) checkConsumer(topic, group resource) (topicName, groupName string, err error) {
	if topicName, _, err = s.checkTopic(topic); err == nil {
		groupName, err = s.checkGroup(group)
	}
	return topicName, groupName, err
}

// groupConfig returns the settings of a group that exists or would be created on first use.
func (s *Server) groupConfig(name string) (*wire.SubscriptionGroupConfig, error) {
	group := s.Groups.Peek(name)
	if group == nil {
		return nil, errorf(pb.Code_CONSUMER_GROUP_NOT_FOUND,
			"group %s does not exist; create it with: mqadmin updateSubGroup -c %s -g %[1]s",
			names.Quote(name), s.Config.Get().BrokerClusterName)
	}
	return group.Config(), nil
}

// noTopic explains that a topic is missing. As in Apache RocketMQ, gRPC clients create none
// outside development mode.
func (s *Server) noTopic(code pb.Code, name string) error {
	return errorf(code, "topic %s does not exist; create it with: mqadmin updateTopic -c %s -t %[1]s -a +message.type=NORMAL "+
		"(or FIFO, DELAY, TRANSACTION)", name, s.Config.Get().BrokerClusterName)
}
