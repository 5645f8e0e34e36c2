package netio

import (
	"errors"

	"peregrine/internal/tlsconfig"
)

// Reason explains why netio closed a connection and, where possible, how to fix it. Compare with
// ==.
type Reason struct {
	index int
	label string
	text  string
	quiet bool // routine; not logged
}

func (r *Reason) Error() string { return r.text }

// Label returns the reason's metric label.
func (r *Reason) Label() string { return r.label }

// Reasons are preallocated because clients can trigger them at any rate.
var (
	ErrPeerClosed = &Reason{index: 0, label: "peer_closed", quiet: true,
		text: "closed by the peer"}
	ErrPeerReset = &Reason{index: 1, label: "peer_reset", quiet: true,
		text: "connection reset"}
	ErrTLS = &Reason{index: 2, label: "tls",
		text: "received a TLS handshake (first byte 0x16), but tls.server.mode is disabled: " +
			"change it, or disable TLS in the client (tls.enable=false, useTLS=false)"}
	ErrHTTP2 = &Reason{index: 3, label: "http2",
		text: "received an HTTP/2 preface on a Remoting port: this is a gRPC client (a 5.x SDK such as rocketmq-client-java); " +
			"use a Remoting client (rocketmq-client) or connect to a gRPC endpoint"}
	ErrHTTP = &Reason{index: 4, label: "http",
		text: "received an HTTP request on a Remoting port; " +
			"metrics and health checks use a separate port (--http)"}
	ErrProxyProtocol = &Reason{index: 5, label: "proxy_protocol",
		text: "invalid or repeated PROXY protocol header: check the load balancer"}
	ErrFrameLength = &Reason{index: 6, label: "frame_length",
		text: "frame length is outside 4 to 16777212: this is not RocketMQ Remoting, or the frame is too large"}
	ErrGatherBudget = &Reason{index: 7, label: "gather_budget",
		text: "incomplete frames use too much memory and this one is large or stalled (limit GatheredBytes)"}
	ErrFrameStalled = &Reason{index: 8, label: "frame_stalled",
		text: "a frame stayed incomplete for too long (limit FrameTimeout)"}
	ErrOutboundHard = &Reason{index: 9, label: "outbound_hard",
		text: "the client is not reading its responses (limit OutboundHardBytes)"}
	ErrOutboundBudget = &Reason{index: 10, label: "outbound_budget",
		text: "unread responses use too much memory and this client is the slowest to read (limit OutboundBytes)"}
	ErrIdle = &Reason{index: 11, label: "idle", quiet: true,
		text: "no traffic (limit IdleTimeout)"}
	ErrTooManyConnections = &Reason{index: 12, label: "too_many_connections",
		text: "too many connections (peregrine.maxConnections, bounded by the open files limit: ulimit -n)"}
	ErrPanic = &Reason{index: 13, label: "panic",
		text: "a request caused a panic; see the stack trace in the log"}
	ErrMailboxFull = &Reason{index: 14, label: "mailbox_full",
		text: "a response was dropped because its event loop is overloaded (limits MailboxLen, MailboxBytes)"}
	ErrShutdown = &Reason{index: 15, label: "shutdown", quiet: true,
		text: "the server is stopping"}
	// ErrNotReading is for handlers that limit how long a client may stay backed up.
	ErrNotReading = &Reason{index: 17, label: "not_reading",
		text: "the client has not read its responses for too long"}
	ErrPlaintext = &Reason{index: 18, label: "plaintext", text: tlsconfig.ErrRequired.Error()}
	ErrHandshake = &Reason{index: 19, label: "tls_handshake", quiet: true, // logged with its cause
		text: "the TLS handshake failed"}
	ErrRecord = &Reason{index: 20, label: "tls_record",
		text: "received an invalid TLS record or an alert"}
	// These are for the handler of HTTP/2; see package h2.
	ErrPreface = &Reason{index: 21, label: "http2_preface",
		text: "the gRPC port received something other than HTTP/2: connect Remoting clients to the name server, and HTTP clients to --http"}
	ErrHTTP2Protocol = &Reason{index: 22, label: "http2_protocol",
		text: "the client violated HTTP/2; the GOAWAY frame that it was sent says how"}
	ErrFlood = &Reason{index: 23, label: "http2_flood",
		text: "the client sent too many HTTP/2 frames that do no work, such as resets, pings or settings"}
	ErrKeepalive = &Reason{index: 24, label: "keepalive", quiet: true,
		text: "the client did not answer a ping"}
	// These need Options.Accounts.
	ErrConnectionShare = &Reason{index: 25, label: "connection_share",
		text: "too many connections, and this user or address has the most of them (peregrine.maxConnections)"}
	ErrWrongCredentials = &Reason{index: 26, label: "wrong_credentials",
		text: "too many requests with wrong or missing credentials"}
	// errHandler counts closes whose error is not a *Reason.
	errHandler = &Reason{index: 16, label: "handler", text: "closed by the request handler"}
)

const reasonCount = 27

// reasons lists them by index, for the statistics.
var reasons = [reasonCount]*Reason{
	ErrPeerClosed, ErrPeerReset, ErrTLS, ErrHTTP2, ErrHTTP, ErrProxyProtocol, ErrFrameLength,
	ErrGatherBudget, ErrFrameStalled, ErrOutboundHard, ErrOutboundBudget, ErrIdle,
	ErrTooManyConnections, ErrPanic, ErrMailboxFull, ErrShutdown, errHandler, ErrNotReading,
	ErrPlaintext, ErrHandshake, ErrRecord, ErrPreface, ErrHTTP2Protocol, ErrFlood, ErrKeepalive,
	ErrConnectionShare, ErrWrongCredentials,
}

// reasonOf maps any close error to the reason that it is counted under.
func reasonOf(err error) *Reason {
	if r, ok := err.(*Reason); ok {
		return r
	}
	return errHandler
}

var (
	// ErrPortInUse is wrapped by the error from Start if an address is already bound.
	ErrPortInUse = errors.New("address already in use")
	// ErrEngineEnded is wrapped by Server.Err if the engine stopped without Shutdown. It is fatal.
	ErrEngineEnded = errors.New("the network engine stopped unexpectedly")
)

// detectProtocol classifies a connection whose first four bytes are not a valid frame length.
func detectProtocol(word [4]byte) *Reason {
	if word[0] == 0x16 { // TLS record type handshake
		return ErrTLS
	}
	switch string(word[:]) {
	case "PRI ":
		return ErrHTTP2
	case "GET ", "POST", "HEAD", "PUT ", "OPTI", "CONN", "DELE", "PATC", "TRAC":
		return ErrHTTP
	case "PROX", "\r\n\r\n":
		return ErrProxyProtocol
	}
	return ErrFrameLength
}

// Labels returns the labels of all reasons, which are the keys of Stats.Closed.
func Labels() []string {
	labels := make([]string, 0, reasonCount)
	for _, r := range reasons {
		labels = append(labels, r.label)
	}
	return labels
}
