package admin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	"peregrine/internal/loop"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	defaultNamesrvPort = "9876"
	defaultNamesrv     = "127.0.0.1:" + defaultNamesrvPort
	// requestsMax bounds the concurrent requests of a listing, to spare the broker's work queues.
	requestsMax = 16
	// remarkBytesMax bounds the part of a server's remark that an error repeats.
	remarkBytesMax = 400
)

// options say how to reach the cluster, and which of its brokers to use.
type options struct {
	namesrv                 string
	onlyCluster, onlyBroker string
	timeout                 time.Duration
	asNode                  string // a configuration file, or empty
	dialFlags               client.Flags
	security                client.Security // from dialFlags; set by newCluster
	handler                 client.Handler  // serves the requests of brokers; may be nil

	// completeSecurity, if set, adds what dialFlags have left open.
	completeSecurity func(*client.Security) error
}

func (o *options) addFlags(flags *pflag.FlagSet) {
	flags.StringVarP(&o.namesrv, "namesrv", "n", "",
		"name servers, a `LIST` separated by ; (default $NAMESRV_ADDR, the current context or "+defaultNamesrv+")")
	flags.StringVar(&o.onlyCluster, "cluster", "", "use only the brokers of the cluster with this `NAME`")
	flags.StringVarP(&o.onlyBroker, "broker", "b", "", "use only the broker with this `NAME`")
	flags.DurationVar(&o.timeout, "timeout", 5*time.Second, "time limit of each request")
	o.dialFlags.Add(flags)
}

// broker is a server to send requests to. A name server has only an address.
type broker struct {
	cluster, name, addr string
	id                  int64 // 0 for a master
	controller          bool
	unnamed             bool   // the user has given its address, and name is only for messages
	registered          string // the broker name, if name has been changed for display
}

func (b broker) String() string {
	if b.controller {
		return "controller " + b.addr
	}
	if b.name == "" {
		return "name server " + b.addr
	}
	if b.name == b.addr {
		return "broker " + b.addr
	}
	return "broker " + b.name + " at " + b.addr
}

// cluster holds one connection to each server that has been used. It does not reconnect. It is safe
// for concurrent use.
type cluster struct {
	options     options
	nameServers []broker
	indexLags   atomic.Bool // a query has waited in vain for an index, so later ones do not wait
	pool        *client.Pool
	lookups     *client.Pool    // for the name servers, only in a Session
	budget      *responseBudget // nil unless a Session reads
}

func newCluster(o options) (_ *cluster, err error) {
	if o.timeout <= 0 || o.timeout > 24*time.Hour {
		return nil, usagef("--timeout must be positive and at most 24h")
	}
	o.security, err = o.dialFlags.Security()
	if err != nil {
		return nil, usageError{err}
	}
	if o.completeSecurity != nil {
		if err := o.completeSecurity(&o.security); err != nil {
			return nil, err
		}
	}
	if o.asNode != "" {
		o.security.Peers, err = loadNodeIdentity(o.asNode)
		if err != nil {
			return nil, usagef("--as-node: %v", err)
		}
	}
	// With NoRedial, a command waits only once for a server that is down.
	pool := client.NewPool(client.PoolOptions{Security: o.security, Timeout: o.timeout, NoRedial: true, PhysicalQueues: true,
		Handler: o.handler})
	c := &cluster{options: o, pool: pool}
	c.nameServers, err = parseNameServers(cmp.Or(o.namesrv, os.Getenv("NAMESRV_ADDR"), defaultNamesrv))
	return c, err
}

func parseNameServers(list string) (servers []broker, _ error) {
	for _, addr := range strings.FieldsFunc(list, func(r rune) bool { return r == ';' || r == ',' || r == ' ' }) {
		if !strings.Contains(addr, ":") {
			addr += ":" + defaultNamesrvPort
		}
		_, port, _ := net.SplitHostPort(addr)
		if _, err := strconv.ParseUint(port, 10, 16); err != nil {
			return nil, usagef("invalid name server address %q: expected HOST:PORT", addr)
		}
		servers = append(servers, broker{addr: addr})
	}
	if servers == nil {
		return nil, usagef("invalid name server list %q: expected HOST:PORT", list)
	}
	return servers, nil
}

func (c *cluster) close() { c.pool.Close() }

func (c *cluster) connect(b broker) (*client.Client, error) {
	if c.lookups != nil {
		return c.connectInSession(b)
	}
	conn, err := c.pool.Get(context.Background(), b.addr)
	switch op, _ := errors.AsType[*net.OpError](err); {
	case err == nil:
		return conn, nil
	case errors.Is(err, tlsconfig.ErrNotNode):
		return nil, fmt.Errorf("--as-node: %w", err)
	case c.options.security.TLS != nil && (op == nil || op.Op != "dial"):
		return nil, fmt.Errorf("TLS handshake with %s failed: %w; check --tls-ca, --tls-server-name and its tls.server.mode", b, err)
	case b.controller:
		return nil, fmt.Errorf("cannot connect to %s: %w; check that it is running and that this is its address", b, rootCause(err))
	case b.name == "":
		return nil, fmt.Errorf("cannot connect to %s: %w; start one with \"peregrine serve\", or set -n or NAMESRV_ADDR", b, rootCause(err))
	}
	return nil, fmt.Errorf("cannot connect to %s: %w; if it is running, set its --advertise to an address that clients can reach",
		b, rootCause(err))
}

// connectAll fails unless all the servers can be reached.
func (c *cluster) connectAll(servers []broker) error {
	_, err := each(servers, func(b broker) (*client.Client, error) { return c.connect(b) })
	return err
}

// rootCause strips the operation and the addresses, which the caller names itself.
func rootCause(err error) error {
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}

// errNoResponse marks a request that the server may or may not have executed.
var errNoResponse = errors.New("no response")

// do returns the response to a request, whatever its code. hold is how long the server may keep the
// request on purpose. A rejection for a quota has had no effect, so it is retried until --timeout.
func (c *cluster) do(ctx context.Context, b broker, r client.Request, hold time.Duration) (*wire.Command, error) {
	for deadline := time.Now().Add(c.options.timeout); ; {
		response, err := c.doOnce(ctx, b, r, hold)
		if err != nil || !isOverQuota(response) || time.Now().After(deadline) || !loop.Sleep(ctx, quotaRetryPause) {
			return response, err
		}
	}
}

const quotaRetryPause = 100 * time.Millisecond

func isOverQuota(response *wire.Command) bool {
	return wire.ResponseCode(response.Code) == wire.ResponseSystemBusy && bytes.Contains(response.Remark, []byte("exceeds its quota"))
}

func (c *cluster) doOnce(ctx context.Context, b broker, r client.Request, hold time.Duration) (*wire.Command, error) {
	if c.wouldActAsNode(b, r.Code) {
		return nil, fmt.Errorf("the console does not send request %d to %s", r.Code, b)
	}
	if !c.budget.take(0) {
		return nil, errOverBudget
	}
	conn, err := c.connect(b)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.options.timeout+hold)
	defer cancel()
	// The address is from a route, and a false broker must not get a signature for other uses.
	r.Receiver = cmp.Or(b.registered, b.name)
	if b.name == "" || b.unnamed {
		r.Receiver = wire.ReceiverAny
	}
	send := conn.Do
	if r.Code.Row().Has(wire.AdminChange) || r.Code == wire.RequestUpdateConsumerOffset { // the latter is a reset here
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
		return nil, fmt.Errorf("%w from %s within %v; check the address, or raise --timeout", errNoResponse, b, c.options.timeout)
	}
	hint := "and whether it needs --tls"
	if c.options.security.TLS != nil { // with TLS 1.3, the handshake ends before the server has checked it
		hint = "and whether it needs another --tls-cert"
	}
	return nil, fmt.Errorf("%w from %s: the connection was closed; check that it is running, that this is its Remoting port, %s",
		errNoResponse, b, hint)
}

// rejection is a response with an unexpected code.
type rejection struct {
	from   broker
	code   wire.ResponseCode
	remark string
}

func rejectionOf(b broker, response *wire.Command) error {
	// Apache's remarks continue with a link or a stack trace.
	remark, _, _ := strings.Cut(string(response.Remark[:min(len(response.Remark), remarkBytesMax)]), "\n")
	return &rejection{b, wire.ResponseCode(response.Code), strings.Trim(remark, " .,")}
}

func (r *rejection) Error() string {
	// The code says that the request is unknown, but the broker only has the feature turned off.
	if r.code == wire.ResponseRequestCodeNotSupported && strings.Contains(r.remark, "authenticationEnabled") {
		return fmt.Sprintf(`%s does not manage users; start it with authenticationEnabled=true, or see "peregrine security init"`, r.from)
	}
	hint := "see the server's log"
	switch r.code {
	case wire.ResponseRequestCodeNotSupported:
		if hint = "the broker lacks this feature"; r.from.controller {
			hint = "--controller needs the port of a controller, usually 9878"
		} else if r.from.name == "" {
			hint = "-n needs the port of a name server, usually " + defaultNamesrvPort
		}
	case wire.ResponseControllerElectMasterFailed, wire.ResponseControllerInvalidCleanBrokerMetadata,
		wire.ResponseControllerBrokerNeedToBeRegistered:
		hint = `see "peregrine controller status"`
	case wire.ResponseSystemBusy, wire.ResponseServiceNotAvailable, wire.ResponseControllerNotLeader:
		hint = "try again later"
	case wire.ResponseMessageIllegal, wire.ResponseInvalidParameter, wire.ResponseSubscriptionParseFailed:
		hint = "correct the input"
	case wire.ResponseNoPermission:
		hint = "check --access-key and the permissions of the user, the topic, the group and the broker"
	case wire.ResponseTopicNotExist:
		hint = `see "peregrine topic list"`
	case wire.ResponseSubscriptionGroupNotExist:
		hint = `see "peregrine group create"`
	}
	return fmt.Sprintf("%s: %s (code %d); %s", r.from, cmp.Or(r.remark, "request failed"), r.code, hint)
}

// rejectedWith reports whether err is a response with the code.
func rejectedWith(err error, code wire.ResponseCode) bool {
	r, ok := errors.AsType[*rejection](err)
	return ok && r.code == code
}

// call sends a request and fails unless the response has the code SUCCESS.
func (c *cluster) call(ctx context.Context, b broker, code wire.RequestCode, header any, body []byte) (*wire.Command, error) {
	response, err := c.do(ctx, b, client.Request{Code: code, Header: header, Body: body}, 0)
	if err == nil && wire.ResponseCode(response.Code) != wire.ResponseSuccess {
		return nil, rejectionOf(b, response)
	}
	return response, err
}

// get sends a request and decodes the JSON body of its response into result.
func (c *cluster) get(ctx context.Context, b broker, code wire.RequestCode, header, result any) error {
	response, err := c.call(ctx, b, code, header, nil)
	if err != nil {
		return err
	}
	return malformed(b, wire.DecodeBody(response.Body, result))
}

// getOffset sends a request whose response is one offset.
func (c *cluster) getOffset(ctx context.Context, b broker, code wire.RequestCode, header any) (int64, error) {
	response, err := c.call(ctx, b, code, header, nil)
	if err != nil {
		return 0, err
	}
	var h wire.OffsetResponseHeader
	err = wire.DecodeHeader(response, &h)
	return h.Offset, malformed(b, err)
}

// malformed explains a decoding error. It returns nil for nil.
func malformed(b broker, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s sent an invalid response: %w; check that it is a RocketMQ server", b, err)
}

// lookup is get for the first name server that responds.
func (c *cluster) lookup(ctx context.Context, code wire.RequestCode, header, result any) (err error) {
	for _, server := range c.nameServers {
		err = c.get(ctx, server, code, header, result)
		if err == nil || rejectedWith(err, wire.ResponseTopicNotExist) {
			break
		}
	}
	return err
}

// each calls f for all items concurrently and returns the results in order, or the first error.
func each[T, R any](items []T, f func(T) (R, error)) ([]R, error) {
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

// change calls f for each broker in turn, once all are known to be reachable. An error names the
// brokers that have been changed.
func (c *cluster) change(brokers []broker, f func(broker) error) error {
	if err := c.connectAll(brokers); err != nil {
		return err
	}
	for i, b := range brokers {
		if err := f(b); err != nil && i > 0 {
			return fmt.Errorf("%w; already done on %s", err, strings.Join(brokerNamesOf(brokers[:i]), ", "))
		} else if err != nil {
			return err
		}
	}
	return nil
}
