package admin

import (
	"bytes"
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"peregrine/admin/admintest"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

func FuzzBoundsAndTraces(f *testing.F) {
	f.Add("broker-a=0-17.1-20.&b=0--3.")
	f.Add(strings.Repeat("SubAfter\x01r\x01ID\x02", 2*traceEventsMax))
	f.Fuzz(func(t *testing.T, text string) {
		bound, _ := parseBound(text)
		for name, offset := range bound {
			if name.id < 0 || offset < 0 {
				t.Error(name, offset)
			}
		}
		if n := len(appendTraces(nil, text, "ID")); n > traceEventsMax {
			t.Error(n, "events")
		}
	})
}

// A route can have a broker without a name, which looks like a name server.
func TestSessionSendsNameServersOnlyOpenRequests(t *testing.T) {
	s := NewSession(SessionOptions{Timeout: time.Minute, DialNamesrv: func(context.Context, sysio.Network, string) (net.Conn, error) {
		t.Error("dialed as a node")
		return nil, net.ErrClosed
	}})
	defer s.Close()
	if err := s.View(t.Context(), Node{Addr: "127.0.0.1:1"}, wire.ConsoleViewRequestHeader{}, nil); err == nil {
		t.Error("no error")
	}
}

func openSession(t *testing.T, s *admintest.Server) *Session {
	dial := func(ctx context.Context, network sysio.Network, addr string) (net.Conn, error) {
		return network.Dial(ctx, addr)
	}
	session := NewSession(SessionOptions{NameServers: []string{s.Addr}, Timeout: time.Minute, DialBroker: dial, DialNamesrv: dial})
	t.Cleanup(session.Close)
	return session
}

func TestSessionBoundsItsResponses(t *testing.T) {
	const size = 8 << 20
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestQueryTopicConsumeByWho: {Body: []byte(`{"groupList":["a","b","c"]}`)},
		wire.RequestQueryMessage:           {Body: admintest.Encode(message.Record{Body: make([]byte, size)})},
		wire.RequestListTimers:             {Body: []byte(`{"messages":[` + strings.Repeat("{},", 100_000) + `{}]}`)},
	})
	session := openSession(t, s)
	if _, err := session.Pending(t.Context(), wire.RequestListTimers, wire.ListPendingRequestHeader{MaxNum: 1}); err == nil {
		t.Error("decoded 100,000 empty timers")
	}
	_, err := session.History(t.Context(), MessagePlace{Topic: "T", Broker: "b", ID: "ID"})
	if n := s.Count(wire.RequestQueryMessage); err != nil || n != sessionBytesMax/size || len(session.Notes()) == 0 {
		t.Errorf("%d queries: %v %v", n, err, session.Notes())
	}
}

func TestSearchKeepsLittleOfABatch(t *testing.T) {
	const count = message.BatchCountMax
	batch := message.Record{SysFlag: message.SysFlagBatchRecord,
		Body: bytes.Repeat(message.AppendBatchElement(nil, 0, []byte("x"), nil), count)}
	s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestPullMessage: {Header: wire.PullMessageResponseHeader{NextBeginOffset: count}, Body: admintest.Encode(batch)},
	})
	r := &searcher{Search: Search{Count: 20}, reader: &Reader{Client: openSession(t, s).Client}, deadline: time.Now().Add(time.Hour)}
	q := &scan{Queue: Queue{Broker: Server{Name: "b", Addr: s.Addr}, Topic: "T"}, pulls: 1}
	if found, _, err := r.readRange(t.Context(), q, 0, count); len(found) <= r.Count || len(found) > windowMax {
		t.Error(len(found), err)
	}
}

func TestSearchKeepsItsPlaceOnAnAbsentBroker(t *testing.T) {
	s := admintest.NewServer(t, nil)
	const bound = "b=0-2.&gone=3-17."
	for _, search := range []Search{{Before: bound}, {After: bound}, {After: bound, Tail: true}} {
		search.Topic = "T"
		search.Queue = AllQueues
		search.Count = 20
		session := openSession(t, s)
		result, err := session.Search(t.Context(), search, func(string, *message.View) bool { return true })
		if result.Newer != bound || !strings.HasSuffix(result.Older, "&gone=3-17.") || len(session.Notes()) != 1 {
			t.Errorf("%+v: %+v %v %v", search, result, err, session.Notes())
		}
	}
}
