//go:build integration

package clients

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// hostileTries is the number of times each malformed input is sent.
var hostileTries = testutil.Scale(200, 1000)

// garbage returns malformed inputs by name.
func garbage() map[string][]byte {
	frame := func(encoding byte, headerLen int, header, body []byte) []byte {
		b := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)+len(body)))
		b = binary.BigEndian.AppendUint32(b, uint32(encoding)<<24|uint32(headerLen))
		return append(append(b, header...), body...)
	}
	binaryHeader := func(remarkLen, extLen uint32, ext []byte) []byte {
		h := []byte{1, 54, 0, 2, 1, 0, 0, 0, 7, 0, 0, 0, 0}
		h = binary.BigEndian.AppendUint32(h, remarkLen)
		h = binary.BigEndian.AppendUint32(h, extLen)
		return append(h, ext...)
	}
	deep := append([]byte(`{"code":34,"opaque":1,"extFields":`), bytes.Repeat([]byte(`{"a":`), 10_000)...)
	good := wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, interop.SendHeader("Hostile", 0, ""), nil)
	batch := interop.SendHeader("Hostile", 0, "")
	batch.Batch = true
	badBatch := wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, batch,
		[]byte{255, 255, 255, 250, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255, 0, 0, 0, 0})
	return map[string][]byte{
		"HTTP/2 preface":           []byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
		"HTTP request":             []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
		"invalid TLS record":       {0x16, 0xff, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03},
		"frame length 0":           {0, 0, 0, 0},
		"frame length negative":    {0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0},
		"frame length over 16 MiB": {0x01, 0x00, 0x00, 0x00, 0, 0, 0, 0},
		"header length 0xFFFFFF":   frame(0, 0xFFFFFF, []byte(`{"code":105}`), nil),
		"header length over frame": frame(1, 30, []byte("0123456789"), nil),
		"unknown encoding":         frame(7, 12, []byte(`{"code":105}`), nil),
		"remark of 2 GiB":          frame(1, 21, binaryHeader(1<<31-1, 0, nil), nil),
		"ext fields exceed header": frame(1, 25, binaryHeader(0, 1<<30, []byte{0, 1, 'a', 0}), nil),
		"ext value of 2 GiB":       frame(1, 28, binaryHeader(0, 7, []byte{0, 1, 'a', 0x7f, 0xff, 0xff, 0xff}), nil),
		"JSON depth 10,000":        frame(0, len(deep), deep, nil),
		"truncated JSON":           frame(0, 20, []byte(`{"code":34,"opaque":1`)[:20], nil),
		"invalid JSON":             frame(0, 9, []byte("\x00\xff{[}]\"\\u"), nil),
		"batch of negative sizes":  badBatch,
		"send without body":        good,
	}
}

// Malformed input gets a response or closes its connection. It must not leak memory, panic or
// affect other clients.
func TestMalformedInputIsIsolated(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	for _, s := range interop.BrokerConfigs() {
		t.Run(s.Name, func(t *testing.T) {
			broker := interop.StartBroker(t, s, true).(*interop.Peregrine)
			bystander, err := interop.DialRaw(broker.Addr())
			if err != nil {
				t.Fatal(err)
			}
			defer bystander.Close()
			if _, err := bystander.Send(interop.SendHeader("Hostile", 0, ""), []byte("before")); err != nil {
				t.Fatal(err)
			}
			for name, bytes := range garbage() {
				before, err := sysio.RssAnonOf(broker.Process.Pid())
				if err != nil {
					t.Fatal(err)
				}
				tries := hostileTries
				if len(bytes) > 1000 {
					tries /= 10
				}
				for i := range tries {
					addr := broker.Addr()
					if i%2 == 1 {
						addr = broker.NameServer()
					}
					if err := sendRaw(addr, bytes); err != nil {
						t.Fatalf("%s, try %d: %v", name, i, err)
					}
				}
				after, err := sysio.RssAnonOf(broker.Process.Pid())
				if err != nil {
					t.Fatalf("%s: %v", name, err)
				}
				if grown := after - before; grown > 10<<20 {
					t.Errorf("%s: %d bytes more anonymous memory after %d tries", name, grown, tries)
				}
				if cmd, err := bystander.Send(interop.SendHeader("Hostile", 0, ""), []byte("after "+name)); err != nil || cmd.Code != 0 {
					t.Fatalf("%s: another client's send failed: %v", name, err)
				}
			}
			logs := broker.Logs()
			if strings.Contains(logs, "panic") {
				t.Errorf("a panic:\n%s", logs)
			}
			if lines := strings.Count(logs, "\n"); lines > 200 {
				t.Errorf("%d log lines for garbage", lines)
			}
		})
	}
}

// sendRaw writes b and waits until the peer responds or closes the connection.
func sendRaw(addr string, b []byte) error {
	conn, err := net.DialTimeout("tcp", addr, 5*time.Second)
	if err != nil {
		return err
	}
	defer conn.Close()
	if _, err := conn.Write(b); err != nil {
		return nil // closed while we wrote
	}
	_ = conn.SetReadDeadline(time.Now().Add(20 * time.Second))
	var one [1]byte
	if _, err := conn.Read(one[:]); err != nil {
		if ne, ok := err.(net.Error); ok && ne.Timeout() {
			return fmt.Errorf("no response and connection still open: %w", err)
		}
	}
	return nil
}

// Clients that pull 100 MB without reading use bounded memory and do not block other clients.
func TestClientsThatDoNotReadAreBounded(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	const readers, outboundMax = 50, 256 << 20
	for _, s := range interop.BrokerConfigs() {
		t.Run(s.Name, func(t *testing.T) {
			broker := interop.StartBroker(t, s, true).(*interop.Peregrine)
			c, err := interop.DialRaw(broker.Addr())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			c.Encoding = wire.EncodingBinary
			body := make([]byte, 64<<10)
			for range 64 {
				if cmd, err := c.Send(interop.SendHeader("Slow", 0, ""), body); err != nil || cmd.Code != 0 {
					t.Fatalf("send: %v", err)
				}
			}
			if _, err := c.ReadQueue("Slow", 0, 0, func(*message.View) error { return nil }); err != nil {
				t.Fatal(err)
			}
			pull := wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, interop.PullHeader("Slow", 0, 0))
			var requests []byte
			for range 400 { // about 256 KiB each, 100 MB in total
				requests = append(requests, pull...)
			}
			for range readers {
				conn, err := net.Dial("tcp", broker.Addr())
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				if _, err := conn.Write(requests); err != nil && err != io.EOF {
					t.Fatal(err)
				}
			}
			var worst time.Duration
			for deadline := time.Now().Add(3 * time.Second); time.Now().Before(deadline); {
				began := time.Now()
				if cmd, err := c.Send(interop.SendHeader("Slow", 1, ""), []byte("x")); err != nil || cmd.Code != 0 {
					t.Fatalf("another client's send failed: %v", err)
				}
				worst = max(worst, time.Since(began))
			}
			if anon, err := sysio.RssAnonOf(broker.Process.Pid()); err != nil || anon > outboundMax+(64<<20) {
				t.Errorf("%d bytes of anonymous memory, %v", anon, err)
			}
			if worst > 10*time.Second { // only detects a hang, since the machine is shared
				t.Errorf("a send of another client took %v", worst)
			}
		})
	}
}

// Connections that close with responses in flight leak nothing.
func TestCloseWithResponsesInFlight(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	const rounds, conns, requests = 50, 100, 100
	for _, s := range interop.BrokerConfigs() {
		t.Run(s.Name, func(t *testing.T) {
			// Responses wait outside the event loop.
			row := interop.BrokerConfig{Name: s.Name, Values: map[string]string{"flushDiskType": "SYNC_FLUSH"}}
			for k, v := range s.Values {
				row.Values[k] = v
			}
			row.Values["messageDelayLevel"] = "1s" // each level has a goroutine, which may start after the first count
			broker := interop.StartBroker(t, row, true).(*interop.Peregrine)
			one := wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, interop.SendHeader("Close", 0, "WAIT\x01true\x02"), []byte("x"))
			held := interop.PullHeader("Close", 1, 0)
			held.SysFlag |= wire.PullSysFlagSuspend
			held.SuspendTimeoutMillis = 60_000
			burst := append(bytes.Repeat(one, requests),
				wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 2, held)...)
			round := func() {
				var all sync.WaitGroup
				for range conns {
					all.Go(func() {
						conn, err := net.Dial("tcp", broker.Addr())
						if err != nil {
							t.Error(err)
							return
						}
						_, _ = conn.Write(burst)
						conn.Close()
					})
				}
				all.Wait()
			}
			base := interop.AwaitMetrics(t, broker, func(map[string]float64) bool { return true })
			t.Logf("%v goroutines before", base["go_goroutines"])
			for range rounds {
				round()
			}
			zeroWhenIdle := []string{"peregrine_connections", "peregrine_pulls_held", "peregrine_requests_in_flight",
				"peregrine_sends_waiting_for_sync", "peregrine_outbound_pending_bytes"}
			after := interop.AwaitMetrics(t, broker, func(g map[string]float64) bool {
				busy := slices.ContainsFunc(zeroWhenIdle, func(gauge string) bool { return g[gauge] != 0 })
				return !busy && g["go_goroutines"] <= base["go_goroutines"]+10 // some end a little later than their connections
			})
			if grown := after["process_open_fds"] - base["process_open_fds"]; grown > 10 {
				t.Errorf("%v more descriptors", grown)
			}
			if anon, err := sysio.RssAnonOf(broker.Process.Pid()); err != nil || anon > 150<<20 {
				t.Errorf("%d bytes of anonymous memory, %v", anon, err)
			}
		})
	}
}
