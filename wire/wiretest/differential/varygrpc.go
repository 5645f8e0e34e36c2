package differential

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"peregrine/internal/sysio"
)

// grpcClient is the gRPC connection of one trial.
type grpcClient struct {
	pb.MessagingServiceClient
	ctx   context.Context
	close func()
}

// sdk returns the trial's own gRPC client.
func (tr *trial) sdk() *grpcClient {
	if tr.grpc != nil {
		return tr.grpc
	}
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		return sysio.Dial(ctx, tr.broker.Network, addr)
	}
	conn, err := grpc.NewClient("passthrough:///"+tr.broker.GRPCAddr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(dial))
	if err != nil {
		tr.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second) // a receive waits for at least 5 s
	tr.grpc = &grpcClient{pb.NewMessagingServiceClient(conn), ctx, func() {
		cancel()
		conn.Close()
	}}
	return tr.grpc
}

// grpcRequest is a call in a form that can be varied.
type grpcRequest struct {
	message  proto.Message
	metadata map[string]string
	// call sends the message, and returns the status and a description of what was delivered.
	call func(ctx context.Context) (*pb.Status, string, error)
}

func (tr *trial) newCall(message proto.Message, call func(context.Context) (*pb.Status, string, error)) *grpcRequest {
	return &grpcRequest{message: message, call: call, metadata: map[string]string{"x-mq-client-id": tr.clientID(),
		"x-mq-language": "JAVA", "x-mq-protocol": "v2", "x-mq-client-version": "5.0.8", "x-mq-request-id": "request"}}
}

// unary returns the call of a method with one response. describe may be nil.
func unary[Request proto.Message, Response interface{ GetStatus() *pb.Status }](
	tr *trial, method func(context.Context, Request, ...grpc.CallOption) (Response, error), message Request, describe func(Response) string,
) *grpcRequest {
	return tr.newCall(message, func(ctx context.Context) (*pb.Status, string, error) {
		response, err := method(ctx, message)
		if err != nil || describe == nil {
			return response.GetStatus(), "", err
		}
		return response.GetStatus(), describe(response), nil
	})
}

func (r *grpcRequest) send(tr *trial) Outcome {
	result, delivered, err := r.call(metadata.NewOutgoingContext(tr.sdk().ctx, metadata.New(r.metadata)))
	switch {
	case err != nil:
		return Outcome{Code: "failed", Remark: status.Convert(err).String()}
	case result.GetCode() != pb.Code_OK:
		return Outcome{Code: fmt.Sprint("code ", int(result.GetCode())), Remark: result.GetMessage()}
	}
	return Outcome{Code: served, Effect: delivered}
}

// must sends a call that has to succeed.
func (r *grpcRequest) must(tr *trial) {
	if outcome := r.send(tr); outcome.Code != served {
		tr.t.Fatalf("preparing %v: %v: %v", tr.Case, r.message, outcome)
	}
}

func (r *grpcRequest) variations() []variation {
	var v varier
	for _, name := range slices.Sorted(maps.Keys(r.metadata)) {
		v.add(name, "absent", func() { delete(r.metadata, name) })
		v.add(name, "empty", func() { r.metadata[name] = "" })
		v.add(name, "in another case", func() { r.metadata[name] = otherCase(r.metadata[name]) })
		v.add(name, "wrong", func() { r.metadata[name] = "other" + r.metadata[name] })
	}
	v.message("", r.message.ProtoReflect())
	return v.list
}

// message adds the variations of a protobuf message, and of all that it contains.
func (v *varier) message(prefix string, m protoreflect.Message) {
	v.add(prefix+"unknown", "added", func() {
		m.SetUnknown(protowire.AppendString(protowire.AppendTag(nil, 1000, protowire.BytesType), "unknown"))
	})
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		name := prefix + string(f.Name())
		isAlternative := f.ContainingOneof() != nil && !f.ContainingOneof().IsSynthetic()
		switch {
		case m.Has(f):
			v.add(name, "absent", func() { m.Clear(f) })
			v.presentField(name, m, f)
		case isAlternative || f.IsList() || f.IsMap():
		case f.HasPresence():
			// Generated code in some languages sends every field, with its default value.
			v.add(name, "empty", func() { m.Set(f, m.NewField(f)) })
		default:
			v.scalar(name, m, f)
		}
	}
}

func (v *varier) presentField(name string, m protoreflect.Message, f protoreflect.FieldDescriptor) {
	text := protoreflect.ValueOfString
	switch {
	case f.IsMap():
		v.add(name, "with an empty key", func() { m.Mutable(f).Map().Set(text("").MapKey(), text("value")) })
		v.add(name, "with an empty value", func() { m.Mutable(f).Map().Set(text("name").MapKey(), text("")) })
	case f.IsList():
		list := m.Mutable(f).List()
		v.add(name, "with an empty element", func() { list.Append(list.NewElement()) })
		if f.Message() != nil {
			v.message(name+".", list.Get(0).Message())
		}
	case f.Message() != nil:
		v.add(name, "empty", func() { m.Set(f, m.NewField(f)) })
		v.message(name+".", m.Mutable(f).Message())
	default:
		if f.HasPresence() {
			v.add(name, "empty", func() { m.Set(f, m.NewField(f)) })
		}
		v.scalar(name, m, f)
	}
}

func (v *varier) scalar(name string, m protoreflect.Message, f protoreflect.FieldDescriptor) {
	set := func(change string, value any) { v.add(name, change, func() { m.Set(f, protoreflect.ValueOf(value)) }) }
	switch value := m.Get(f).Interface().(type) {
	case string:
		set("wrong", value+"0")
		if value != "" {
			set("blank", " ")
			set("in another case", otherCase(value))
		}
	case int32:
		set("wrong", value+1)
		if f.Name() != "nanos" { // the libraries that convert times never make that negative
			set("negative", int32(-1))
		}
	case int64:
		set("wrong", value+1)
		set("negative", int64(-1))
	case bool:
		set("wrong", !value)
	case protoreflect.EnumNumber:
		set("unknown", protoreflect.EnumNumber(99))
		// Each value of a short enumeration can mean something else to the broker.
		const valuesMax = 8
		for i, values := 1, f.Enum().Values(); i < values.Len() && values.Len() <= valuesMax; i++ {
			if other := values.Get(i); other.Number() != value {
				set(string(other.Name()), other.Number())
			}
		}
	}
}
