package admin

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/admin/admintest"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/memnet"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// delayedNetwork makes each TCP handshake take the time that is given for its address.
type delayedNetwork struct {
	sysio.Network
	delays map[string]time.Duration
}

func (n delayedNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	if !loop.Sleep(ctx, n.delays[addr]) {
		return nil, &net.OpError{Op: "dial", Err: ctx.Err()}
	}
	return n.Network.Dial(ctx, addr)
}

func TestOnlyASilentMachineIsGivenUpEarly(t *testing.T) {
	const first, second, broker = "10.0.0.1:9876", "10.0.0.2:9876", "10.0.0.1:10911"
	const s, never = time.Second, time.Hour
	type delays = map[string]time.Duration
	for name, c := range map[string]struct {
		delays           delays
		timeout, busyFor time.Duration
		want             error
	}{
		"a silent machine":            {delays{first: never, broker: never}, 5 * s, 0, errSilent},
		"a firewall drops one port":   {delays{first: never}, 5 * s, 0, nil},
		"one lost packet":             {delays{broker: s + s/10}, 5 * s, 0, nil},
		"a slow link to all machines": {delays{first: 2 * s, second: 2 * s, broker: 4 * s}, 5 * s, 0, nil},
		"a raised timeout":            {delays{broker: 4 * s}, 20 * s, 0, nil},
		"a busy broker":               {nil, 5 * s, 4 * s, nil},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var network memnet.Network
				for _, addr := range []string{first, second, broker} {
					ip, _, _ := net.SplitHostPort(addr)
					listener, err := network.Host(ip).Listen(addr)
					testutil.Equal(t, "the error of Listen", err, nil)
					admintest.Serve(t, listener, nil).SetRespond(func(*wire.Command, *wire.Reply) { time.Sleep(c.busyFor) })
				}
				admin := New(Options{NameServers: []Server{{Addr: first}, {Addr: second}}, Timeout: c.timeout,
					Security: client.Security{Network: delayedNetwork{network.Host("10.0.0.9"), c.delays}}})
				defer admin.Close()

				began := time.Now()
				_, err := admin.Brokers(t.Context())
				testutil.Equal(t, "the error of the lookup", err, nil)
				_, err = admin.RuntimeInfo(t.Context(), Server{Name: "b", Addr: broker})
				if !errors.Is(err, c.want) {
					t.Errorf("the error is %v, want %v", err, c.want)
				}
				if took := time.Since(began); c.want != nil && took > 3*s/2 {
					t.Errorf("two silent ports took %v, want at most 1.5s", took)
				}
			})
		})
	}
}
