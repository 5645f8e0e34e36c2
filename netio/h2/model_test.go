package h2

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/netio"
)

// modelCall is what a modelClient knows of one stream.
type modelCall struct {
	id            uint32
	unsent, want  []byte
	window        int // what we may send
	credit        int // what the server may send, less modelClient.setting
	ended, closed bool
}

// modelClient obeys flow control in both directions, and checks that the server does.
type modelClient struct {
	t      *testing.T
	rand   *rand.Rand
	conn   net.Conn
	w      *script
	reader *http2.Framer

	mu    sync.Mutex
	input bytes.Buffer

	calls      []*modelCall
	connCredit int
	setting    int   // the window setting that the server has confirmed
	settings   []int // those that it has not
}

func (m *modelClient) Write(b []byte) (int, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.input.Write(b)
}

func (m *modelClient) start() {
	call := &modelCall{id: uint32(2*len(m.calls) + 1), window: initialWindow}
	method := []string{"Echo", "Slow"}[m.rand.IntN(2)]
	for range m.rand.IntN(4) {
		msg := random(m.rand.IntN([]int{10, 20_000, 70_000, 600_000}[m.rand.IntN(4)]))
		call.unsent = append(call.unsent, framed(msg)...)
		if method == "Slow" {
			msg = checksum(msg)
		}
		call.want = append(call.want, framed(msg)...)
	}
	m.calls = append(m.calls, call)
	m.w.open(call.id, method)
}

// send writes a frame of at most size bytes, with as much of the padding as fits.
func (m *modelClient) send(call *modelCall, size, padding int) {
	n := min(size, call.window, len(call.unsent))
	if call.ended || call.closed || n == 0 && len(call.unsent) > 0 {
		return
	}
	var pad []byte
	if padding > 0 && n+1+padding <= min(call.window, frameBytesMax) {
		pad = zeros[:padding]
		call.window -= 1 + padding
	}
	call.ended = n == len(call.unsent)
	m.w.WriteDataPadded(call.id, call.ended, call.unsent[:n], pad)
	call.unsent = call.unsent[n:]
	call.window -= n
}

func (m *modelClient) grant(call *modelCall, n int) {
	if call == nil {
		m.connCredit += n
		m.w.WriteWindowUpdate(0, uint32(n))
	} else if !call.closed {
		call.credit += n
		m.w.WriteWindowUpdate(call.id, uint32(n))
	}
}

func (m *modelClient) step() {
	call := m.calls[m.rand.IntN(len(m.calls))]
	size := 1 + m.rand.IntN(1<<m.rand.IntN(18))
	switch n := m.rand.IntN(200); {
	case n < 4:
		m.start()
	case n < 5 && !call.closed:
		call.closed = true
		m.w.WriteRSTStream(call.id, http2.ErrCodeCancel)
	case n < 10:
		m.settings = append(m.settings, size-1)
		m.w.WriteSettings(window(size - 1))
	case n < 30:
		m.grant(nil, size)
	case n < 60:
		m.grant(call, size)
	default:
		m.send(call, []int{min(size, frameBytesMax), frameBytesMax}[n%2], n%3*100)
	}
}

// exchange writes the script in random pieces, and reports whether anything was sent or received.
func (m *modelClient) exchange() bool {
	output := m.w.take()
	for rest := output; len(rest) > 0; {
		n := min(len(rest), 1+m.rand.IntN(1<<m.rand.IntN(20)))
		m.conn.Write(rest[:n])
		rest = rest[n:]
		synctest.Wait()
	}
	time.Sleep(10 * time.Millisecond) // netio polls a connection that is backed up
	synctest.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	isActive := len(output)+m.input.Len() > 0
	for m.input.Len() > 0 {
		frame, err := m.reader.ReadFrame()
		if err != nil {
			m.t.Fatal(err)
		}
		m.check(frame)
	}
	return isActive
}

func (m *modelClient) check(frame http2.Frame) {
	if f, ok := frame.(*http2.SettingsFrame); ok && f.IsAck() {
		m.setting = m.settings[0]
		m.settings = m.settings[1:]
	}
	if frame.Header().StreamID == 0 {
		return
	}
	call := m.calls[frame.Header().StreamID/2]
	switch f := frame.(type) {
	case *http2.WindowUpdateFrame:
		call.window += int(f.Increment)
	case *http2.DataFrame:
		call.credit -= len(f.Data())
		m.connCredit -= len(f.Data())
		if m.connCredit < 0 || m.setting+call.credit < 0 || !bytes.HasPrefix(call.want, f.Data()) {
			m.t.Fatalf("stream %d got wrong data, or too much: windows %d and %d", call.id, m.connCredit, m.setting+call.credit)
		}
		call.want = call.want[len(f.Data()):]
	case *http2.HeadersFrame:
		if f.StreamEnded() && (len(call.want) > 0 || !bytes.HasSuffix(f.HeaderBlockFragment(), []byte(fieldStatusOK))) {
			m.t.Fatalf("stream %d lacks %d bytes and ends with %q", call.id, len(call.want), f.HeaderBlockFragment())
		}
		call.closed = call.closed || f.StreamEnded()
	default:
		m.t.Fatal(describe(frame))
	}
}

// finish sends and accepts all that is left.
func (m *modelClient) finish() {
	m.grant(nil, 1<<30)
	for _, call := range m.calls {
		m.grant(call, 1<<30)
	}
	for m.exchange() {
		for _, call := range m.calls {
			for range 16 {
				m.send(call, frameBytesMax, 0)
			}
		}
	}
	if i := slices.IndexFunc(m.calls, func(c *modelCall) bool { return !c.closed }); i >= 0 {
		call := m.calls[i]
		m.t.Fatalf("stream %d is stuck with %d bytes to send and %d to receive", call.id, len(call.unsent), len(call.want))
	}
}

// Calls of all sizes are interleaved with padding, cancellations and changes of all windows. Each
// must end with its own data, and nothing may stay charged to the open connection.
func TestRandomFlowControl(t *testing.T) {
	policy := tlstest.Server(t)
	for seed := range uint64(testutil.Scale(8, 100)) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			limits := netio.Limits{GatheredBytes: 16 << 20, OutboundBytes: 1 << 30, OutboundSoftBytes: 100_000}
			inBubble(t, setup{net: netio.Options{Limits: limits, TLS: policy}}, func(t *testing.T, s *server) {
				conn, err := s.network.Host("127.0.0.2").Dial(context.Background(), s.addr)
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				m := &modelClient{t: t, rand: rand.New(rand.NewPCG(seed, 0)), conn: conn, w: newScript(),
					connCredit: initialWindow, setting: initialWindow, settings: []int{initialWindow}}
				if seed%2 == 1 {
					m.conn = tls.Client(conn, &tls.Config{InsecureSkipVerify: true})
				}
				m.reader = http2.NewFramer(nil, &m.input)
				go io.Copy(m, m.conn)
				m.start()
				for i := range 2000 {
					m.step()
					if i%20 == 0 {
						m.exchange()
					}
				}
				m.finish()
				s.each(func(c *Conn) {
					if c.input.used != 0 || c.output.reported != 0 || c.granted != 0 || len(c.streams) != 0 {
						t.Errorf("input %+v, output %+v, grants %d, streams %d", c.input, c.output, c.granted, len(c.streams))
					}
				})
				synctest.Wait()
			})
		})
	}
}
