package admin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/loop"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// DefaultNamesrvPort completes an address without a port.
	DefaultNamesrvPort = "9876"
	// requestsMax bounds the concurrent requests of a listing, to spare the broker's work queues.
	requestsMax = 16
	// remarkBytesMax bounds the part of a server's remark that an error repeats.
	remarkBytesMax = 400
)

// Server is a broker, a name server or a controller. A name server has only an address.
type Server struct {
	Cluster, Name, Addr string
	ID                  int64 // 0 for a master
	controller          bool
	Unnamed             bool   // the user gave only its address, so Name is just for messages
	registered          string // the real broker name, if Name has been changed for display
}

func (b Server) String() string {
	if b.controller {
		return "controller " + b.Addr
	}
	if b.Name == "" {
		return "name server " + b.Addr
	}
	if b.Name == b.Addr {
		return "broker " + b.Addr
	}
	return "broker " + b.Name + " at " + b.Addr
}

// Options say how to reach a cluster, and which of its brokers to use.
type Options struct {
	NameServers     []Server      // see ParseNameServers
	Cluster, Broker string        // names, or empty for all
	Timeout         time.Duration // of each dial and request; positive
	Security        client.Security
	Handler         client.Handler // serves the requests of brokers; may be nil
	// Notify gets each warning that is not part of a result, as one line. It may be nil.
	Notify func(text string)
}

// Client holds one connection to each server that has been used. It does not reconnect, except
// after Close. It is safe for concurrent use.
type Client struct {
	options Options
	// indexLags is set once a query has timed out waiting for a broker's index. Later queries then
	// do not wait.
	indexLags atomic.Bool
	// hasHidden is set once a broker has left out what the user may not see.
	hasHidden atomic.Bool
	pool      *client.Pool
	lookups   *client.Pool    // for the name servers, only in a Session
	budget    *responseBudget // nil without a limit; only a Session has one

	isTenant     bool // see SessionOptions
	removesRoute bool // see Session.RemoveTopic

	dialer             *dialer
	asked              nameServerHistory
	downReported       atomic.Bool // the warning about brokers that are down is done; see View
	intent             Intent      // 0 until Begin
	view               View        // the view that Begin has taken
	skippedNameServers []Server    // see ConnectNameServers
}

// New connects to nothing yet. The caller must call Close.
func New(o Options) *Client {
	d := newDialer(o.Security.Network, o.Timeout)
	security := o.Security
	security.Network = d
	// With NoRedial, a command waits only once for a server that is down.
	pool := client.NewPool(client.PoolOptions{Security: security, Timeout: o.Timeout, NoRedial: true, PhysicalQueues: true,
		Handler: o.Handler})
	return &Client{options: o, pool: pool, dialer: d}
}

// NameServers returns Options.NameServers. The caller must not change the slice.
func (c *Client) NameServers() []Server { return c.options.NameServers }

// Security returns Options.Security.
func (c *Client) Security() client.Security { return c.options.Security }

func (c *Client) note(format string, args ...any) {
	if c.options.Notify != nil {
		c.options.Notify(fmt.Sprintf(format, args...))
	}
}

// incomplete reports that a result lacks something, as an error with which a command fails after it
// has printed the rest. A Session gets a note instead, which the page shows above the rest.
func (c *Client) incomplete(err error) error {
	if err == nil || !c.inSession() {
		return err
	}
	c.note("%v", err)
	return nil
}

// ParseNameServers splits a list such as "a:9876;b". The error satisfies IsUsageError.
func ParseNameServers(list string) (servers []Server, _ error) {
	for _, addr := range strings.FieldsFunc(list, func(r rune) bool { return r == ';' || r == ',' || r == ' ' }) {
		if !strings.Contains(addr, ":") {
			addr += ":" + DefaultNamesrvPort
		}
		_, port, _ := net.SplitHostPort(addr)
		if _, err := strconv.ParseUint(port, 10, 16); err != nil {
			return nil, Usagef("invalid name server address %q: expected HOST:PORT", addr)
		}
		servers = append(servers, Server{Addr: addr})
	}
	if servers == nil {
		return nil, Usagef("invalid name server list %q: expected HOST:PORT", list)
	}
	return servers, nil
}

// Close closes the connections. A later request connects again.
func (c *Client) Close() {
	c.pool.Close()
	c.dialer.reset()
	c.asked.latest.Store(nil)
}

func (c *Client) connect(b Server) (*client.Client, error) {
	if c.inSession() {
		return c.connectInSession(b)
	}
	conn, err := c.pool.Get(context.Background(), b.Addr)
	switch op, _ := errors.AsType[*net.OpError](err); {
	case err == nil:
		return conn, nil
	case errors.Is(err, tlsconfig.ErrNotNode):
		return nil, fmt.Errorf("--as-node: %w", err)
	case c.options.Security.TLS != nil && (op == nil || op.Op != "dial"):
		return nil, fmt.Errorf("TLS handshake with %s failed: %w; check --tls-ca, --tls-server-name and its tls.server.mode", b, err)
	case b.controller:
		return nil, fmt.Errorf("cannot connect to %s: %w; check that it is running, or name another with --controller", b, rootCause(err))
	case b.Name == "":
		return nil, fmt.Errorf("cannot connect to %s: %w; start one with \"peregrine serve\" or its service, "+
			"or set -n or NAMESRV_ADDR", b, rootCause(err))
	}
	err = fmt.Errorf("cannot connect to %s: %w; if it is running, set its --advertise to an address that clients can reach",
		b, rootCause(err))
	// A master stays in the routes for a while after its death, and a slave may yet take over.
	if addrs := c.latestView().registered.BrokerAddrTable[b.Name].BrokerAddrs; addrs[0] == b.Addr && len(addrs) > 1 {
		err = fmt.Errorf("broker %s %w that responds: %w", b.Name, ErrNoMaster, err)
	}
	return nil, err
}

// ConnectAll fails unless all the servers can be reached.
func (c *Client) ConnectAll(servers []Server) error {
	_, err := Each(servers, func(b Server) (*client.Client, error) { return c.connect(b) })
	return err
}

// unreachable is the cause of a failure to open a TCP connection.
type unreachable struct{ error }

func (u unreachable) Unwrap() error { return u.error }

// rootCause returns the innermost error of err, without the operation and the addresses that
// package net adds. The caller names the server itself. The error of a failed dial is wrapped in
// unreachable.
func rootCause(err error) error {
	op, _ := errors.AsType[*net.OpError](err)
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	if op != nil && op.Op == "dial" {
		return unreachable{err}
	}
	return err
}

// do returns the response to a request, whatever its code. hold is how long the server may keep the
// request on purpose, as in long polling, and is added to the timeout. A request that is rejected
// for exceeding a quota has had no effect, so do retries it until --timeout.
func (c *Client) do(ctx context.Context, b Server, r client.Request, hold time.Duration) (*wire.Command, error) {
	for deadline := time.Now().Add(c.options.Timeout); ; {
		response, err := c.doOnce(ctx, b, r, hold)
		isThrottled := err == nil && isOverQuota(response)
		name := cmp.Or(b.registered, b.Name)
		if err == nil && !isThrottled && wire.ResponseCode(response.Code).IsTemporary() && c.latestView().lacksMaster(name) {
			return nil, fmt.Errorf("broker %s %w, and its slave at %s cannot serve this request; %s",
				name, ErrNoMaster, b.Addr, noMasterHint)
		}
		if !isThrottled || time.Now().After(deadline) || !loop.Sleep(ctx, quotaRetryPause) {
			return response, err
		}
	}
}

const quotaRetryPause = 100 * time.Millisecond

func isOverQuota(response *wire.Command) bool {
	return wire.ResponseCode(response.Code) == wire.ResponseSystemBusy && bytes.Contains(response.Remark, []byte(wire.RemarkOverQuota))
}

func (c *Client) doOnce(ctx context.Context, b Server, r client.Request, hold time.Duration) (*wire.Command, error) {
	if c.wouldActAsNode(b, r.Code) {
		return nil, fmt.Errorf("the console does not send request %d to %s, "+
			"where it would run with this node's rights instead of the user's", r.Code, b)
	}
	if !c.budget.take(0) {
		return nil, errOverBudget
	}
	conn, err := c.connect(b)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.options.Timeout+hold)
	defer cancel()
	// Bind the signature to the broker name that the request is meant for. The address comes from a
	// route, and a false broker at that address must not get a signature that it could use
	// elsewhere.
	r.Receiver = cmp.Or(b.registered, b.Name)
	if b.Name == "" || b.Unnamed {
		r.Receiver = wire.ReceiverAny
	}
	send := conn.Do
	if r.Code.Row().Has(wire.AdminChange) || r.Code == wire.RequestUpdateConsumerOffset {
		// Send a change with a deadline, so that it has no effect after this client has given up.
		// This client commits offsets only to move a group, so a commit counts as a change too.
		send = conn.DoInTime
	}
	response, err := send(ctx, r)
	switch {
	case err == nil && !c.budget.take(len(response.Body)):
		return nil, errOverBudget
	case err == nil, errors.Is(err, context.Canceled):
		return response, err
	case errors.Is(err, client.ErrRequestTooLarge):
		return nil, fmt.Errorf("%w of %d bytes; send less at once", err, wire.MaxFrameSize)
	case errors.Is(err, context.DeadlineExceeded):
		return nil, fmt.Errorf("%w from %s within %v; check the address, or raise --timeout", ErrNoResponse, b, c.options.Timeout)
	}
	hint := "and whether it needs --tls"
	if c.options.Security.TLS != nil {
		// With TLS 1.3, the client's handshake ends before the server has checked the client's
		// certificate. A rejected certificate therefore shows as a closed connection here.
		hint = "and whether it needs another --tls-cert"
	}
	return nil, fmt.Errorf("%w from %s: the connection was closed; check that it is running, that this is its Remoting port, %s",
		ErrNoResponse, b, hint)
}

// Call sends a request and fails unless the response has the code SUCCESS.
func (c *Client) Call(ctx context.Context, b Server, code wire.RequestCode, header any, body []byte) (*wire.Command, error) {
	response, err := c.do(ctx, b, client.Request{Code: code, Header: header, Body: body}, 0)
	if err == nil && wire.ResponseCode(response.Code) != wire.ResponseSuccess {
		return nil, rejectionOf(b, response)
	}
	if err == nil && string(response.Remark) == wire.RemarkHidden && !c.hasHidden.Swap(true) {
		c.note("warning: %s", wire.RemarkHidden)
	}
	return response, err
}

// Get sends a request and decodes the JSON body of its response into result.
func (c *Client) Get(ctx context.Context, b Server, code wire.RequestCode, header, result any) error {
	response, err := c.Call(ctx, b, code, header, nil)
	if err != nil {
		return err
	}
	return Malformed(b, wire.DecodeBody(response.Body, result))
}

// getJSON is Get for the requests that only peregrine has, whose bodies are standard JSON.
func (c *Client) getJSON(ctx context.Context, b Server, code wire.RequestCode, header, result any) error {
	response, err := c.Call(ctx, b, code, header, nil)
	if err != nil {
		return err
	}
	return Malformed(b, json.Unmarshal(response.Body, result))
}

// perform is Call for a request whose response tells only whether it has succeeded.
func (c *Client) perform(ctx context.Context, b Server, code wire.RequestCode, header any, body []byte) error {
	_, err := c.Call(ctx, b, code, header, body)
	return err
}

// getHeader sends a request and decodes the header of its response into result.
func (c *Client) getHeader(ctx context.Context, b Server, code wire.RequestCode, header, result any) error {
	response, err := c.Call(ctx, b, code, header, nil)
	if err != nil {
		return err
	}
	return Malformed(b, wire.DecodeHeader(response, result))
}

// getOffset sends a request whose response is one offset.
func (c *Client) getOffset(ctx context.Context, b Server, code wire.RequestCode, header any) (int64, error) {
	var h wire.OffsetResponseHeader
	err := c.getHeader(ctx, b, code, header, &h)
	return h.Offset, err
}

// Each calls f for all items concurrently and returns the results in order, or the first error.
func Each[T, R any](items []T, f func(T) (R, error)) ([]R, error) {
	results := make([]R, len(items))
	group, failed := errgroup.WithContext(context.Background())
	group.SetLimit(requestsMax)
	for i := 0; i < len(items) && failed.Err() == nil; i++ {
		group.Go(func() (err error) {
			results[i], err = f(items[i])
			return err
		})
	}
	return results, group.Wait()
}

// Change calls f for each broker in turn, after it has connected to all of them. If f fails after
// the first broker, the error says which brokers have been changed and which have not.
func (c *Client) Change(brokers []Server, f func(Server) error) error {
	if err := c.ConnectAll(brokers); err != nil {
		return err
	}
	for i, b := range brokers {
		err := f(b)
		// If an earlier broker has put the change into the catalog, this broker gets it from there.
		// A denial is then no failure: the change may be a new password for this very user, which
		// the broker already expects.
		isInCatalog := c.Shares(b) && c.Shares(brokers[:i]...)
		if isInCatalog && IsDenied(err) {
			continue
		}
		// A slave that is cut off stays registered for two minutes. Its master comes before it, and
		// has put a setting into the catalog already.
		masterHasSetting := c.intent == ViaCatalog && slices.Contains(c.view.Members, b.registered) && !c.view.lacksMaster(b.registered)
		if masterHasSetting && err != nil {
			c.note("warning: the catalog has the change, and %s gets it once it reaches the controllers (%v)", b, err)
			continue
		}
		if isInCatalog && err != nil {
			err = fmt.Errorf("the catalog of the cluster has the change, "+
				"and broker %s gets it once that broker reaches the controllers (%w)", b.Name, err)
		}
		if err != nil && i > 0 {
			names := BrokerNamesOf(brokers)
			return fmt.Errorf("%w; already done on %s; still to do on %s",
				err, strings.Join(names[:i], ", "), strings.Join(names[i:], ", "))
		} else if err != nil {
			return err
		}
	}
	return nil
}

// GetOptional is like Get, but leaves result unchanged if the response has no body.
func (c *Client) GetOptional(ctx context.Context, b Server, code wire.RequestCode, header, result any) error {
	response, err := c.Call(ctx, b, code, header, nil)
	if err != nil || len(response.Body) == 0 {
		return err
	}
	return Malformed(b, wire.DecodeBody(response.Body, result))
}

// CallAll sends one request to each broker in turn. body, unless it is nil, is encoded as JSON.
func (c *Client) CallAll(ctx context.Context, brokers []Server, code wire.RequestCode, header, body any) (err error) {
	var encoded []byte
	if body != nil {
		if encoded, err = json.Marshal(body); err != nil {
			return err
		}
	}
	return c.Change(brokers, func(b Server) error {
		response, err := c.Call(ctx, b, code, header, encoded)
		topic, _ := header.(*wire.CreateTopicRequestHeader)
		setsAttributes := topic != nil && topic.Attributes != nil && *topic.Attributes != ""
		if err == nil && setsAttributes && isFromRocketMQ4(response) {
			c.note("warning: %s runs RocketMQ 4, which is too old for the type and attributes of a topic, and ignores them", b)
		}
		return err
	})
}
