package grpc

import (
	"io"
	"strings"

	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/reflection"
	rpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"peregrine/netio/h2"
)

// reflect answers one request of a reflection stream. grpc-go's service sees it as a stream of its
// own, so that no goroutine waits for the next. It may then repeat a file, which the protocol
// allows.
func (s *Server) reflect(_ *call, r *rpb.ServerReflectionRequest) (proto.Message, error) {
	exchange := &singleExchange{request: r}
	service := reflection.NewServerV1(reflection.ServerOptions{Services: serviceList(s.methods)})
	if err := service.ServerReflectionInfo(exchange); err != nil {
		return nil, &callError{h2.Code(status.Code(err)), status.Convert(err).Message()}
	}
	return exchange.response, nil
}

// serviceList implements reflection.ServiceInfoProvider, of whose result only the names are used.
type serviceList map[string]*method

func (l serviceList) GetServiceInfo() map[string]rpc.ServiceInfo {
	services := map[string]rpc.ServiceInfo{}
	for path := range l {
		name, _, _ := strings.Cut(path[1:], "/")
		services[name] = rpc.ServiceInfo{}
	}
	return services
}

// singleExchange is a stream with one request. The service calls only Recv and Send.
type singleExchange struct {
	rpc.ServerStream
	request  *rpb.ServerReflectionRequest
	response *rpb.ServerReflectionResponse
}

func (e *singleExchange) Recv() (*rpb.ServerReflectionRequest, error) {
	if e.response != nil {
		return nil, io.EOF
	}
	return e.request, nil
}

func (e *singleExchange) Send(response *rpb.ServerReflectionResponse) error {
	e.response = response
	return nil
}
