package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

// control is a blocking connection for everything but the load itself: routes, topics, offsets
// and versions. Its errors name the server.
type control struct {
	*client.Conn
	addr      string
	security  client.Security
	responded bool // the server has sent a valid response
}

func dialControl(addr string, security client.Security) (*control, error) {
	ctx, cancel := context.WithTimeout(context.Background(), connectTimeout)
	defer cancel()
	conn, err := security.Dial(ctx, addr, wire.EncodingJSON)
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %s: %w", addr, rootCause(err))
	}
	return &control{Conn: conn, addr: addr, security: security}, nil
}

// rootCause strips the net.OpError and os.SyscallError wrappers from err.
func rootCause(err error) error {
	var op *net.OpError
	if errors.As(err, &op) {
		var sys *os.SyscallError
		if errors.As(op.Err, &sys) {
			return sys.Err
		}
		return op.Err
	}
	return err
}

// redial replaces a broken connection.
func (c *control) redial() error {
	fresh, err := dialControl(c.addr, c.security)
	if err != nil {
		return err
	}
	c.close()
	c.Conn = fresh.Conn
	return nil
}

func (c *control) close() { _ = c.Close() }

// call sends a request without a body, using the default timeout.
func (c *control) call(code wire.RequestCode, header any) (*wire.Command, error) {
	return c.do(client.Request{Code: code, Header: header}, controlTimeout)
}

// do sends r and returns its response, which is valid until the next request.
func (c *control) do(r client.Request, timeout time.Duration) (*wire.Command, error) {
	res, err := c.Do(r, timeout)
	if err != nil {
		return nil, c.wrap(err)
	}
	c.responded = true
	return res, nil
}

func (c *control) wrap(err error) error {
	if !c.responded {
		return fmt.Errorf("%s: %w; the server is unresponsive or does not speak RocketMQ's protocol, or needs other --tls flags",
			c.addr, rootCause(err))
	}
	return fmt.Errorf("%s: %w", c.addr, rootCause(err))
}

// responseError converts an unsuccessful response to an error.
func responseError(what string, c *wire.Command) error {
	return fmt.Errorf("%s: code %s %.*s", what, codeName(c.Code), remarkBytesMax, c.Remark)
}
