package netio

import (
	"log/slog"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/panjf2000/gnet/v2"

	"peregrine/internal/testutil"
)

// No test may depend on this timeout.
func init() { idleWaitMax = time.Hour }

// A new version of gnet may rename the field, which would only show as a slower broker.
func TestLoopFindsTheDescriptorOfGnet(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	found := make(chan int, 1)
	s := startServer(t, &scripted{opened: func(c *Conn) { found <- c.Loop().poller.epoll }}, loops(1))
	dial(t, s.addr)
	if target, err := os.Readlink("/proc/self/fd/" + strconv.Itoa(<-found)); target != "anon_inode:[eventpoll]" {
		t.Errorf("the descriptor is %q, %v", target, err)
	}
}

// A program that embeds the broker can select another version of gnet.
func TestUnknownGnetIsLogged(t *testing.T) {
	type otherLoop struct{ gnet.EventLoop }
	var logged strings.Builder
	s := &Server{loops: []*Loop{{}}, log: slog.New(slog.NewTextHandler(&logged, nil))}
	s.claim(&otherLoop{})
	if want := `level=ERROR msg="an event loop cannot schedule`; !strings.Contains(logged.String(), want) {
		t.Errorf("the log has %q, want %q", logged.String(), want)
	}
}

// gnet fetches a request and the enrollment of a new connection together, and runs the enrollment
// after the request. The descriptor is no longer readable for it then.
func TestLoopDoesNotWaitAheadOfAnEnrollment(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	entered, release := make(chan struct{}), make(chan struct{})
	s := startServer(t, &scripted{mail: func(*Loop, Mail) {
		close(entered)
		<-release
	}}, loops(1))
	first := dial(t, s.addr)
	first.ping(1)
	awaitWakers(t, s)
	testutil.Eventually(t, "the end of the enrollments", func() bool { return len(s.enrolling) == 0 })

	s.Post(0, Mail{Kind: MailRerun})
	<-entered
	first.send(appendFrame(nil, frameOf(2, 16)))
	second := dial(t, s.addr)
	testutil.Eventually(t, "the enrollment", func() bool { return len(s.enrolling) == 1 })
	time.Sleep(20 * time.Millisecond) // for it to reach gnet; otherwise the test only proves less
	opened := s.loops[0].stats.accepted.Load()
	close(release)
	testutil.Eventually(t, "the second connection", func() bool { return s.loops[0].stats.accepted.Load() > opened })
	second.ping(3)
}

func TestLoopIsBusyOnlyWhileEventsWait(t *testing.T) {
	var w poller
	for i := range busyWaitsMin {
		if w.isBusy() {
			t.Fatalf("busy after %d short waits", i)
		}
		w.waited(0)
	}
	if !w.isBusy() {
		t.Error("not busy after many short waits")
	}
	w.waited(2 * busyWaitMax)
	if w.isBusy() {
		t.Error("busy after a long wait")
	}
}

// A handler puts off a sync while other connections wait for their turn. The sync must get its
// iteration even if that turn finds nothing to read. Only the sweep would run an iteration
// otherwise, and hundreds of those take longer than the test waits.
func TestAnIterationFollowsHasMoreTurns(t *testing.T) {
	const rounds = 500
	var conn *Conn // used only on the loop
	var promises atomic.Int64
	s := startServer(t, &scripted{
		opened: func(c *Conn) { conn = c },
		iterationWritten: func(l *Loop) {
			if promises.Load() == 0 || promises.Load() == rounds {
				return
			}
			if l.scheduler.isIdle() {
				l.scheduler.push(conn, true)
			}
			if l.HasMoreTurns() {
				promises.Add(1)
			}
		},
	}, loops(1))
	dial(t, s.addr).ping(1)
	awaitWakers(t, s)
	promises.Store(1)
	s.Post(0, Mail{Kind: MailRerun})
	testutil.Eventually(t, "all iterations", func() bool { return promises.Load() == rounds })
}
