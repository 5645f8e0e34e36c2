package generator

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"time"

	"peregrine/bench/measure"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Control is a blocking connection for everything but the load itself: routes, topics, offsets
// and versions. Its errors name the server.
type Control struct {
	pool      *client.Pool
	addr      string
	responded atomic.Bool // the server has sent a valid response
}

// DialControl connects at once, so that a wrong address is reported before anything else happens.
func DialControl(addr string, security client.Security) (*Control, error) {
	c := &Control{addr: addr, pool: client.NewPool(client.PoolOptions{Security: security, Timeout: controlTimeout})}
	if _, err := c.connect(); err != nil {
		return nil, err
	}
	return c, nil
}

func (c *Control) connect() (*client.Client, error) {
	ctx, cancel := context.WithTimeout(context.Background(), connectTimeout)
	defer cancel()
	conn, err := c.pool.Get(ctx, c.addr)
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %s: %w", c.addr, rootCause(err))
	}
	return conn, nil
}

// rootCause strips the net.OpError and os.SyscallError wrappers from err.
func rootCause(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		if sys, ok := errors.AsType[*os.SyscallError](op.Err); ok {
			return sys.Err
		}
		return op.Err
	}
	return err
}

// Close closes the connection. A later request opens a new one.
func (c *Control) Close() { c.pool.Close() }

// Call sends a request without a body, using the default timeout.
func (c *Control) Call(code wire.RequestCode, header any) (*wire.Command, error) {
	return c.do(client.Request{Code: code, Header: header}, controlTimeout)
}

// expect sends a request that changes something, and fails unless it succeeds.
func (c *Control) expect(code wire.RequestCode, header any) error {
	res, err := c.do(client.Request{Code: code, Header: header}, changeTimeout)
	if err == nil && res.Code != 0 {
		err = responseError(c.addr, res)
	}
	return err
}

// do sends r and returns its response, whatever its code.
func (c *Control) do(r client.Request, timeout time.Duration) (*wire.Command, error) {
	conn, err := c.connect()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	res, err := conn.Do(ctx, r)
	if err != nil {
		return nil, c.wrap(socketError(err))
	}
	c.responded.Store(true)
	return res, nil
}

// socketError returns what went wrong on the socket, given an error of client.Client.Do.
func socketError(err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return os.ErrDeadlineExceeded
	}
	// A connection that has failed reports net.ErrClosed, followed by the cause.
	if both, ok := errors.Unwrap(err).(interface{ Unwrap() []error }); ok {
		causes := both.Unwrap()
		return causes[len(causes)-1]
	}
	return err
}

func (c *Control) wrap(err error) error {
	if !c.responded.Load() {
		return fmt.Errorf("%s: %w; the server is unresponsive or does not speak RocketMQ's protocol Remoting, or needs other --tls "+
			"flags; --addr takes the Remoting port, by default 10911, even with --protocol grpc", c.addr, rootCause(err))
	}
	return fmt.Errorf("%s: %w", c.addr, rootCause(err))
}

// responseError converts an unsuccessful response to an error.
func responseError(what string, c *wire.Command) error {
	return fmt.Errorf("%s: code %s %.*s", what, measure.CodeName(c.Code), measure.RemarkBytesMax, c.Remark)
}
