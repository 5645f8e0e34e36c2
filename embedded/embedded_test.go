package embedded

import (
	"errors"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/cli"
	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/node"
	"peregrine/perf"
	"peregrine/wire"
	"peregrine/wire/client"
)

// expect runs a command against b, and checks that it prints want, as a result or as an error.
func expect(t testing.TB, b *Broker, line, want string) {
	t.Helper()
	var out strings.Builder
	cli.Main("", append(strings.Fields(line), "-n", b.NameServer(), "--timeout", "1m"), &out, &out)
	if !strings.Contains(out.String(), want) {
		t.Errorf("%.80s: no %q in\n%.1000s", line, want, &out)
	}
}

func descriptors(t *testing.T) int {
	entries, err := os.ReadDir("/dev/fd")
	testutil.Must(t, err)
	return len(entries)
}

// checkLeaks returns a function that fails the test if it has left a goroutine, descriptor or file.
func checkLeaks(t *testing.T) func() {
	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary)
	testutil.Must(t, ForTest(t, Options{}).Close()) // the runtime opens its poller once
	percent := debug.SetGCPercent(-1)               // finalizers would close leaked files
	running := goleak.IgnoreCurrent()
	open := descriptors(t)
	return func() {
		defer debug.SetGCPercent(percent)
		// gnet has one pool for the process, whose workers end when they have been idle for 10 s.
		goleak.VerifyNone(t, running, goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*goWorker).run.func1"))
		if now := descriptors(t); now > open {
			t.Errorf("%d descriptors are open, and %d were", now, open)
		}
		if left, _ := os.ReadDir(temporary); len(left) > 0 {
			t.Errorf("left behind: %v", left)
		}
		if mapped, _ := os.ReadFile("/proc/self/maps"); strings.Contains(string(mapped), temporary) {
			t.Error("files are still mapped")
		}
	}
}

func TestTwentyBrokersLeaveNothingBehind(t *testing.T) {
	defer checkLeaks(t)()
	brokers := make([]*Broker, 20)
	errs := make([]error, len(brokers))
	var starts sync.WaitGroup
	for i := range brokers {
		starts.Go(func() { brokers[i], errs[i] = Start(Options{}) })
	}
	starts.Wait()
	testutil.Must(t, errors.Join(errs...))
	testutil.Must(t, brokers[0].CreateTopic(Topic{Name: "chats", Type: "LITE"}))
	for _, b := range brokers {
		expect(t, b, "produce orders "+b.Addr(), "created topic")
		expect(t, b, "produce orders later --delay 1h", "broker-a")
	}
	for _, b := range brokers {
		expect(t, b, "consume orders -g billing --raw", b.Addr())
		testutil.Must(t, b.Close())
	}
}

func TestFailedStartsLeaveNothingBehind(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer taken.Close()
	foreign := t.TempDir()
	testutil.Must(t, os.WriteFile(filepath.Join(foreign, "notes"), nil, 0o600))
	running := ForTest(t, Options{Dir: t.TempDir()})
	set := func(key, value string) Options { return Options{Settings: map[string]string{key: value}} }

	if _, err := Start(Options{Dir: running.Dir()}); err == nil {
		t.Fatal("two brokers have one store")
	}
	testutil.Must(t, running.Close())
	defer checkLeaks(t)()
	for want, o := range map[string]Options{
		"unknown setting":   set("noSuchKey", "1"),
		"flushDiskType":     set("flushDiskType", "SOMETIMES"),
		"Options.Dir":       set("storePathRootDir", foreign),
		"is not a setting":  set("peregrine.dev", "false"),
		"in use":            set("peregrine.grpcListen", taken.Addr().String()),
		"only on loopback":  set("peregrine.http", "0.0.0.0:0"),
		"other machines":    set("namesrvAddr", "192.0.2.1:9876"),
		"store of its own":  set("peregrine.tier", foreign),
		"outside its store": set("storePathCommitLog", foreign),
		"has not created":   {Dir: foreign},
		`topic "a.b"`:       {Topics: []Topic{{Name: "a.b"}}},
		`topic "typed"`:     {Topics: []Topic{{Name: "typed", Type: "FAST"}}},
		`topic "negative"`:  {Topics: []Topic{{Name: "negative", Queues: -1}}},
		`group "a b"`:       {Groups: []Group{{Name: "a b"}}},
	} {
		if _, err := Start(o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: %v, want %q", o, err, want)
		}
	}
}

func TestOwnDirectoryKeepsTheMessages(t *testing.T) {
	t.Setenv("NAMESRV_ADDR", "192.0.2.1:9876")
	o := Options{Dir: t.TempDir(), Topics: []Topic{{Name: "orders"}}}
	b := ForTest(t, o)
	expect(t, b, "produce orders kept", "broker-a")
	testutil.Must(t, b.Close())
	if err := b.CreateTopic(Topic{Name: "late"}); !errors.Is(err, ErrClosed) {
		t.Errorf("after Close: %v", err)
	}
	ordinary := config.Arguments{Flags: map[string]string{"store": o.Dir}}
	if _, err := node.Start(ordinary, t.Output()); err == nil || !strings.Contains(err.Error(), "add --dev") {
		t.Errorf("an ordinary broker: %v", err)
	}
	expect(t, ForTest(t, o), "consume orders --raw", "kept")
}

func TestStoreIsSmallAndTakesTheLargestMessage(t *testing.T) {
	b := ForTest(t, Options{Dir: t.TempDir()})
	expect(t, b, "produce orders hello", "broker-a")
	var used int64
	testutil.Must(t, filepath.Walk(b.Dir(), func(_ string, info fs.FileInfo, err error) error {
		if err == nil { // a temporary file may have been renamed
			used += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	}))
	if used >= 10e6 {
		t.Errorf("the store takes %d bytes", used)
	}
	for range 5 {
		expect(t, b, "produce orders "+strings.Repeat("x", 4<<20), "OFFSET")
	}
}

func hasRoute(t *testing.T, b *Broker, topic string) bool {
	conn, err := client.Dial(b.NameServer(), wire.EncodingJSON, time.Minute)
	testutil.Must(t, err)
	defer conn.Close()
	request := client.Request{Code: wire.RequestGetRouteInfoByTopic, Header: wire.GetRouteInfoRequestHeader{Topic: topic}}
	r, err := conn.Do(request, time.Minute)
	testutil.Must(t, err)
	return r.Code == 0
}

func TestClusterAndMetricsNameTheRelease(t *testing.T) {
	b := ForTest(t, Options{})
	release := perf.Release(perf.Version(""))
	expect(t, b, "cluster", " peregrine-"+release+" ")
	expect(t, b, "cluster --json", `"`+release+`"`)
	response, err := http.Get(b.ConsoleURL() + "metrics")
	testutil.Must(t, err)
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	testutil.Must(t, err)
	testutil.Contains(t, "the metrics", string(page), `peregrine_build_info{version="`+release+`"} 1`)
}

func TestTopicsOnFirstUse(t *testing.T) {
	b := ForTest(t, Options{Topics: []Topic{{Name: "typed", Type: "NORMAL"}}})
	for topic, want := range map[string]bool{"orders": true, "%RETRY%g": false, "rmq_sys_x": false, "RMQ_SYS_TRACE_TOPIC": false,
		"a.b": false, "%DLQ%billing": true, "%DLQ%": false, "%DLQ%a.b": false} {
		if got := hasRoute(t, b, topic); got != want {
			t.Errorf("route of %s: %v", topic, got)
		}
	}
	expect(t, b, "topic describe misspelt", "not exist")
	for topic, want := range map[string]string{"orders": "PRIORITY", "fresh": "PRIORITY", "typed": "NORMAL"} {
		expect(t, b, "produce "+topic+" x -p _SYS_MSG_PRIORITY_=1", "OFFSET")
		expect(t, b, "topic describe "+topic, want)
	}
	expect(t, b, "produce chats x --lite-topic room-1", "OFFSET")
	expect(t, b, "topic describe chats", "LITE")

	for _, settings := range []map[string]string{
		{"autoCreateTopicEnable": "false"},
		{"authenticationEnabled": "true", "initAuthenticationUser": `{"username":"root","password":"root-secret"}`},
	} {
		if hasRoute(t, ForTest(t, Options{Settings: settings}), "orders") {
			t.Errorf("a topic was created with %v", settings)
		}
	}
}

func BenchmarkStart(b *testing.B) {
	var closing time.Duration
	for b.Loop() {
		broker, err := Start(Options{})
		testutil.Must(b, err)
		b.StopTimer()
		began := time.Now()
		testutil.Must(b, broker.Close())
		closing += time.Since(began)
		b.StartTimer()
	}
	b.ReportMetric(float64(closing.Milliseconds())/float64(b.N), "ms/close")
}
