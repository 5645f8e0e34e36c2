package remoting

import (
	"errors"
	"log/slog"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// steppedServer is a name server in which every request but a route query waits for a step.
type steppedServer struct {
	ports *gateway.Gateway
	Nameserver
	t       *testing.T
	front   *frontend.Server
	stop    func() error
	server  *Server
	step    chan struct{}
	release func() // ends the stepping
	entered atomic.Int64
	closed  atomic.Int64
	frames  uint64
}

func (s *steppedServer) ConnClosed(any) { s.closed.Add(1) }

func (s *steppedServer) Process(cmd *wire.Command, _ any, _ netip.AddrPort) wire.Reply {
	if wire.RequestCode(cmd.Code) != wire.RequestGetRouteInfoByTopic {
		s.entered.Add(1)
		<-s.step
	}
	return wire.Reply{}
}

func startStepped(t *testing.T, limits frontend.Limits) *steppedServer {
	s := &steppedServer{t: t, step: make(chan struct{})}
	s.release = sync.OnceFunc(func() { close(s.step) })
	cfg, _, err := config.Load(nil, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	logger := slog.New(slog.DiscardHandler)
	s.ports = gateway.New(gateway.Options{Config: cfg, Cluster: cluster.New(nil, client.Security{}), Logger: logger,
		Ledgers: limits.NewLedgers(cfg)})
	if err := s.ports.Prepare(gateway.Ports{Namesrv: "127.0.0.1:0"}); err != nil {
		t.Fatal(err)
	}
	s.front = frontend.New(frontend.Options{Config: config.NewLive(cfg, nil), Net: s.ports.Net(), Logger: logger, Limits: limits})
	s.server = NewNameserver(s.front, s, nil, logger)
	s.front.Start()
	s.ports.Attach(&gateway.Broker{Front: s.front})
	if err := s.ports.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.stop = sync.OnceValue(func() error { return errors.Join(s.ports.Stop(time.Millisecond), s.front.Stop()) })
	t.Cleanup(func() {
		s.release()
		_ = s.stop()
	})
	return s
}

// queue sends n requests on a new connection and waits until the server has read them.
func (s *steppedServer) queue(code wire.RequestCode, n, size int) *client.Conn {
	c, err := client.Dial(s.ports.NamesrvAddr(), wire.EncodingBinary, 0)
	for i := 0; i < n && err == nil; i++ {
		err = c.WriteRaw(wire.AppendRequest(nil, c.Encoding, code, int32(i), 0, wire.LanguageGo, wire.Version, nil, make([]byte, size)), 0)
	}
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { c.Close() })
	s.frames += uint64(n)
	testutil.Eventually(s.t, "the requests", func() bool { return s.front.Stats().Network.Frames == s.frames })
	return c
}

func (s *steppedServer) read(c *client.Conn) *wire.Command {
	s.t.Helper()
	cmd, err := c.ReadCommand(20 * time.Second)
	if err != nil {
		s.t.Fatal(err)
	}
	return cmd
}

func TestConnectionsTakeTurnsAndKeepTheirOrder(t *testing.T) {
	s := startStepped(t, frontend.Limits{})
	var greedy []*client.Conn
	for range 4 {
		greedy = append(greedy, s.queue(wire.RequestGetKVConfig, 100, 0))
	}
	s.read(s.queue(wire.RequestGetRouteInfoByTopic, 1, 0)) // while all other workers are blocked
	modest := s.queue(wire.RequestPutKVConfig, 1, 0)
	for i := range int64(20) {
		testutil.Eventually(t, "busy workers", func() bool { return s.entered.Load() == i+frontend.NamesrvWorkers })
		s.step <- struct{}{}
	}
	s.read(modest)
	greedy[0].Close()
	s.release()
	for i := range int32(100) {
		if got := s.read(greedy[1]).Opaque; got != i {
			t.Fatalf("response %d in place of %d", got, i)
		}
	}
	testutil.Eventually(t, "all requests and the close event", func() bool { return s.entered.Load() == 401 && s.closed.Load() == 1 })
}

func TestControlBudgetEvictsTheLargestHolder(t *testing.T) {
	const sent, size = 100, 100 << 10
	memory := budget.Divide(128 << 20)
	s := startStepped(t, frontend.Limits{Memory: memory})
	greedy := s.queue(wire.RequestPutKVConfig, sent, size)
	if queued := s.server.Stats().Network.InFlight; queued*size > memory.Requests/8 {
		t.Fatalf("%d requests are queued", queued)
	}
	modest := s.queue(wire.RequestPutKVConfig, 1, 2*size)
	s.release()
	if cmd := s.read(modest); cmd.Code != 0 {
		t.Errorf("the modest client got code %d", cmd.Code)
	}
	busy := uint64(0)
	for range sent {
		if wire.ResponseCode(s.read(greedy).Code) == wire.ResponseSystemBusy {
			busy++
		}
	}
	if st := s.server.Stats(); st.FlowControl[wire.CauseControlQueue] != busy || st.Network.InFlight != 0 {
		t.Errorf("%d rejections, counted as %v; %d in flight", busy, st.FlowControl, st.Network.InFlight)
	}
}

func TestStuckWorkerIsNoticedAndAbandoned(t *testing.T) {
	s := startStepped(t, frontend.Limits{StuckAfter: time.Millisecond})
	if err := s.front.Stuck(); err != nil {
		t.Fatal(err)
	}
	s.queue(wire.RequestPutKVConfig, 1, 0)
	testutil.Eventually(t, "the health check to fail", func() bool { return errors.Is(s.front.Stuck(), frontend.ErrStuck) })
	if err := s.stop(); !errors.Is(err, frontend.ErrStuck) {
		t.Errorf("Stop: %v", err)
	}
}
