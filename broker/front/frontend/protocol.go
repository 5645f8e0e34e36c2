package frontend

import (
	"time"

	"peregrine/netio/h2"
	"peregrine/wire"
)

// Port names what a connection is for.
type Port uint8

// The ports. The Handler of PortGRPC is a CallHandler, and that of the others a CommandHandler.
const (
	PortBroker Port = iota // all Remoting requests of a broker
	PortFast               // the VIP port: no pulls or pops
	PortNamesrv
	PortGRPC
	portCount
)

// Protocol serves the connections of a Port.
type Protocol struct {
	// Lane is that of most of its jobs.
	Lane Lane
	// Open returns the handler of a connection, before its first request.
	Open func(c *Conn) Handler
	// Forget, if set, runs on a control worker after the last job of a closed connection that has
	// had any.
	Forget func(c *Conn)
}

// CommandHandler is the Handler of a Remoting connection.
type CommandHandler interface {
	// Receive serves cmd, which is borrowed for the call. frame is its encoding without the length:
	// read-only, and valid until the sends of the iteration are committed.
	Receive(cmd *wire.Command, frame []byte)
}

// CallHandler is the Handler of a gRPC connection.
type CallHandler interface {
	// Accept returns the call of a new stream, without using the stream yet. Call.Opened follows.
	// It returns nil if the method is unknown.
	Accept(s Stream) Call
	// Cancelled is h2.Conn.Cancelled for the client's own connection; see Stream.Receipt.
	Cancelled(receipt uint32)
}

// Call is a gRPC call. Its methods are those of h2.Handler. Closed also comes before the first
// Message if that turns out to be for another node.
type Call interface {
	Opened()
	Message(encoded []byte)
	HalfClosed()
	Drained()
	Closed()
}

// Stream carries a gRPC call. It is an *h2.Stream, which documents the methods, unless the call has
// been forwarded or held.
type Stream interface {
	ID() uint32
	Path() string
	Header(name string) string
	Timeout() (timeout time.Duration, ok bool)
	Pause()
	Resume()
	Charge(bytes int)
	Send(message []byte)
	SendWithBody(head, body []byte)
	Finish(code h2.Code, text string)
	IsBackedUp() bool
	IsDone() bool
	Undelivered() bool
	Receipt() uint32
	WasAborted() bool
}

// Streams are those of a gRPC connection.
type Streams interface {
	// Call returns the call of a stream, or nil if nothing more can be sent on it.
	Call(id uint32) Call
	// Trust reports that the client has authenticated; see h2.Conn.Trust.
	Trust()
	// Ping is h2.Conn.Ping for the client's own connection. Only one may be unanswered.
	Ping(answered func())
}

// The metadata of a gRPC call that Stream.Header can return.
const (
	HeaderClientID      = "x-mq-client-id"
	HeaderLanguage      = "x-mq-language"
	HeaderVersion       = "x-mq-client-version"
	HeaderAuthorization = "authorization"
	HeaderDateTime      = "x-mq-date-time"
)

// Headers lists that metadata. It is read-only. Forwarded calls have it in this order, so a new
// name belongs at the end.
var Headers = [...]string{HeaderClientID, HeaderLanguage, HeaderVersion, HeaderAuthorization, HeaderDateTime}

// Client describes a connection for Loop.Open.
type Client struct {
	Port    Port
	Streams Streams // on ports other than PortGRPC, only Trust may be used
	// Forwarded means that the client is connected to another node, and perhaps to this one too.
	Forwarded bool
	// Proxied means that the client reaches all brokers through this connection.
	Proxied bool
	// Producers has the settings of the separate proxy that the client uses, or is nil.
	Producers *wire.ProducerRules
}
