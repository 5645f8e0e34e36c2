//go:build full

package filesystems

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"unsafe"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"peregrine/embedded"
	"peregrine/internal/message"
	"peregrine/internal/stalls"
	"peregrine/interop"
	"peregrine/wire"
)

const (
	// provokedLength is how long each fault lasts, and provocations how often it comes.
	provokedLength = 120 * time.Millisecond
	provocations   = 20
	stallTopic     = "Stalls"
)

// stallScene is a broker with the fault that a test provokes.
type stallScene struct {
	addr, grpcAddr string
	detail         string // a part of the Detail of each stall
	provoke        func()
}

var stallScenes = []struct {
	name  string
	cause stalls.Cause
	start func(t *testing.T, conf interop.Conf) stallScene
}{
	{"SIGSTOP", stalls.Paused, stoppedBroker},
	{"frozen-cgroup", stalls.Paused, frozenBroker},
	{"CPU-limit", stalls.Paused, throttledBroker},
	{"busy-core", stalls.CPU, crowdedBroker},
	{"frozen-file-system", stalls.Disk, brokerOnFrozenVolume},
	{"slow-volume", stalls.Sync, brokerOnSlowVolume},
	{"stopped-slave", stalls.Replica, masterOfStoppedSlave},
	{"huge-request", stalls.Request, brokerWithHugeRequests},
	{"stopped-world", stalls.GC, brokerInStoppedWorld},
}

// The clients' own waits are the truth. Nine of ten waits of over 50 ms must be in the record, with
// the right cause and a length within 20 %.
func TestStallsGetTheirCause(t *testing.T) {
	for _, scene := range stallScenes {
		for _, loops := range []string{"1", "4"} {
			for _, protocol := range []string{"remoting", "grpc"} {
				t.Run(fmt.Sprintf("%s/loops=%s/%s", scene.name, loops, protocol), func(t *testing.T) {
					s := scene.start(t, interop.Conf{"peregrine.eventLoops": loops})
					stop := startSenders(t, s, protocol)
					var faults []period
					for range provocations {
						time.Sleep(150 * time.Millisecond)
						began := time.Now()
						s.provoke()
						faults = append(faults, period{began, time.Now()})
					}
					time.Sleep(300 * time.Millisecond)
					compareStalls(t, longestIn(faults, stop()), recordOf(t, s.addr), scene.cause, s.detail)
				})
			}
		}
	}
}

type period struct{ began, ended time.Time }

func (p period) length() time.Duration { return p.ended.Sub(p.began) }

func (p period) overlaps(other period) bool {
	return p.began.Before(other.ended) && other.began.Before(p.ended)
}

// longestIn returns for each fault the longest wait of a client, if that was over 50 ms.
func longestIn(faults, waits []period) (longest []period) {
	slices.SortFunc(waits, func(a, b period) int { return cmp.Compare(b.length(), a.length()) })
	for _, fault := range faults {
		if i := slices.IndexFunc(waits, fault.overlaps); i >= 0 && waits[i].length() > 50*time.Millisecond {
			longest = append(longest, waits[i])
		}
	}
	return longest
}

func compareStalls(t *testing.T, waits []period, record stalls.Report, cause stalls.Cause, detail string) {
	var misses []string
	for _, wait := range waits {
		var found []stalls.Stall
		for _, s := range record.Recent {
			if began := time.UnixMilli(s.At); wait.overlaps(period{began, began.Add(s.Length)}) {
				found = append(found, s)
			}
		}
		isRight := func(s stalls.Stall) bool {
			return s.Cause == cause && strings.Contains(s.Detail, detail) && (s.Length-wait.length()).Abs() <= wait.length()/5
		}
		if !slices.ContainsFunc(found, isRight) {
			misses = append(misses, fmt.Sprintf("a client has waited %v, and the record has %v", wait.length(), found))
		}
	}
	summary := fmt.Sprintf("%d of %d waits are explained; the totals are %v\n%s", len(waits)-len(misses), len(waits), record.Totals,
		strings.Join(misses, "\n"))
	if len(waits) < provocations/2 || len(misses)*10 > len(waits) {
		t.Fatalf("want at least %d waits, and nine of ten with the cause %s and the detail %q; %s", provocations/2, cause, detail, summary)
	}
	t.Log(summary)
}

func recordOf(t *testing.T, addr string) (record stalls.Report) {
	response, err := interop.Call(addr, int(wire.RequestGetStalls), nil, nil)
	interop.Must(t, err)
	interop.Must(t, json.Unmarshal(response.Body, &record))
	return record
}

// sending is held for reading during each send. A scene locks it to begin its fault while the
// broker has no request to work on.
var sending sync.RWMutex

// startSenders starts four producers, so that each loop has one. Each waits for its response, and
// then for 3 ms. stop returns their waits of over 10 ms.
func startSenders(t *testing.T, s stallScene, protocol string) (stop func() []period) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	waits := make([][]period, 4)
	for i := range waits {
		var send func() error
		if protocol == "grpc" {
			send = grpcSender(t, s)
		} else {
			send = remotingSender(t, s, 1)
		}
		interop.Must(t, send()) // this opens the connection
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(3 * time.Millisecond) {
				sending.RLock()
				began := time.Now()
				err := send()
				sending.RUnlock()
				if err != nil {
					t.Error(err)
					return
				}
				if wait := (period{began, time.Now()}); wait.length() > 10*time.Millisecond {
					waits[i] = append(waits[i], wait)
				}
			}
		})
	}
	stop = func() []period {
		cancel()
		running.Wait()
		return slices.Concat(waits...)
	}
	t.Cleanup(func() { stop() })
	return stop
}

// remotingSender returns a function that sends count messages in one request.
func remotingSender(t *testing.T, s stallScene, count int) func() error {
	c, err := interop.DialRaw(s.addr)
	interop.Must(t, err)
	t.Cleanup(c.Close)
	h := interop.SendHeader(stallTopic, 0, "")
	h.Batch = count > 1
	body := slices.Repeat(message.AppendBatchElement(nil, 0, []byte("x"), bytes.Repeat([]byte("a\x01b\x02"), 50)), count)
	return func() error {
		response, err := c.Send(h, body)
		if err == nil && response.Code != 0 {
			err = fmt.Errorf("a send gets code %d: %s", response.Code, response.Remark)
		}
		return err
	}
}

func grpcSender(t *testing.T, s stallScene) func() error {
	conn, err := grpc.NewClient(s.grpcAddr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
	interop.Must(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	m := &pb.Message{Topic: &pb.Resource{Name: stallTopic}, SystemProperties: &pb.SystemProperties{MessageId: "1"}, Body: []byte("x")}
	request := &pb.SendMessageRequest{Messages: []*pb.Message{m}}
	ctx := metadata.AppendToOutgoingContext(context.Background(), "x-mq-client-id", "stalls")
	return func() error {
		response, err := pb.NewMessagingServiceClient(conn).SendMessage(ctx, request)
		if err == nil && response.Status.Code != pb.Code_OK {
			err = fmt.Errorf("a send gets %v", response.Status)
		}
		return err
	}
}

// newStallBroker returns a broker that is not started yet, with a gRPC port and log files of 64
// MiB.
func newStallBroker(t *testing.T, confs ...interop.Conf) *interop.Replica {
	r := interop.NewReplica(t, false, interop.Conf{"mappedFileSizeCommitLog": fmt.Sprint(64 << 20)}, interop.Merged(confs...))
	r.Conf["peregrine.grpcListen"] = interop.Address(r.Ports.GRPC)
	return r
}

// sceneOf starts r.
func sceneOf(r *interop.Replica, detail string, provoke func()) stallScene {
	r.Start()
	r.CreateTopic(stallTopic, 1)
	return stallScene{r.Addr(), r.Conf["peregrine.grpcListen"], detail, provoke}
}

func stopForAWhile(r *interop.Replica) {
	r.Signal(syscall.SIGSTOP)
	time.Sleep(provokedLength)
	r.Signal(syscall.SIGCONT)
}

func stoppedBroker(t *testing.T, conf interop.Conf) stallScene {
	r := newStallBroker(t, conf)
	return sceneOf(r, "signal", func() { stopForAWhile(r) })
}

// brokerInCgroup returns a broker that will start in a new cgroup with a controller, and a function
// that writes to the first of the given files that this cgroup has. Those are the files of the two
// versions of cgroups, each followed by its value.
func brokerInCgroup(t *testing.T, conf interop.Conf, controller string) (_ *interop.Replica, set func(filesAndValues ...string)) {
	dirs := interop.NewCgroups(t, func(hierarchy string) bool { return slices.Contains(strings.Split(hierarchy, ","), controller) })
	if len(dirs) == 0 {
		dirs = interop.NewCgroups(t, func(hierarchy string) bool { return hierarchy == "" })
	}
	r := newStallBroker(t, conf)
	r.Launcher = []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(dirs[0], "cgroup.procs")}
	return r, func(filesAndValues ...string) {
		for pair := range slices.Chunk(filesAndValues, 2) {
			if file := filepath.Join(dirs[0], pair[0]); interop.FileExists(file) {
				interop.Must(t, os.WriteFile(file, []byte(pair[1]), 0))
				return
			}
		}
		t.Fatalf("%s has none of %q; its parent must pass on the controller %s", dirs[0], filesAndValues, controller)
	}
}

// A frozen cgroup, as with "docker pause", leaves no trace but the lost time, like a paused
// machine. So the broker recognizes it only if an event loop was waiting for input. A freeze in the
// middle of a request looks like a wait for a lock, and its cause is unknown. That would happen to
// one freeze in six, so the freeze begins between two requests.
func frozenBroker(t *testing.T, conf interop.Conf) stallScene {
	r, set := brokerInCgroup(t, conf, "freezer")
	return sceneOf(r, "", func() {
		func() {
			sending.Lock()
			defer sending.Unlock()
			time.Sleep(time.Millisecond) // the loop's step ends a little after its response
			set("freezer.state", "FROZEN", "cgroup.freeze", "1")
		}()
		time.Sleep(provokedLength)
		set("freezer.state", "THAWED", "cgroup.freeze", "0")
	})
}

// The limit is 20 ms in each period of 100 ms, and another process in the cgroup uses that up.
func throttledBroker(t *testing.T, conf interop.Conf) stallScene {
	r, set := brokerInCgroup(t, conf, "cpu")
	s := sceneOf(r, "throttled", func() { spin(t, r.Launcher...) })
	set("cpu.cfs_quota_us", "20000", "cpu.max", "20000 100000")
	return s
}

// spin keeps a core busy for a while, in a process that a launcher starts.
func spin(t *testing.T, launcher ...string) {
	const script = "end=$((${EPOCHREALTIME/[.,]/} + $0)); while ((${EPOCHREALTIME/[.,]/} < end)); do :; done"
	command := slices.Concat(launcher, []string{"bash", "-c", script, fmt.Sprint(provokedLength.Microseconds())})
	interop.Must(t, interop.RunProgram(".", command[0], command[1:]...))
}

// The broker may use only the last core, and a thread with real-time priority takes that.
func crowdedBroker(t *testing.T, conf interop.Conf) stallScene {
	core := runtime.NumCPU() - 1
	r := newStallBroker(t, conf)
	r.Launcher = []string{"taskset", "-c", fmt.Sprint(core)}
	// The clients keep off that core, or they would send late and see only a part of the stall.
	useCores := func(last int) {
		// This fails if a thread has just ended, and then has still moved the others.
		_ = interop.RunProgram(".", "taskset", "-a", "-p", "-c", fmt.Sprint("0-", last), fmt.Sprint(os.Getpid()))
	}
	useCores(core - 1)
	t.Cleanup(func() { useCores(core) })
	return sceneOf(r, "", func() { spin(t, "taskset", "-c", fmt.Sprint(core), "chrt", "--fifo", "1") })
}

func (v *volume) freezeForAWhile() {
	thaw := v.freeze()
	time.Sleep(provokedLength)
	thaw()
}

func brokerOnFrozenVolume(t *testing.T, conf interop.Conf) stallScene {
	r := newStallBroker(t, conf)
	return sceneOf(r, "", newVolume(t, "ext4", r.Store()).freezeForAWhile)
}

// The image of the broker's volume is on another volume. While that is frozen, the broker's file
// system works, but its device completes no write. With a journal, an append would sometimes wait
// for that too, and the cause would rightly be disk.
func brokerOnSlowVolume(t *testing.T, conf interop.Conf) stallScene {
	r := newStallBroker(t, conf, interop.Conf{"flushDiskType": "SYNC_FLUSH"})
	outer := newVolume(t, "ext4", t.TempDir())
	inner := &volume{t: t, dir: r.Store(), image: filepath.Join(outer.dir, "image")}
	interop.Must(t, os.MkdirAll(inner.dir, 0o755))
	inner.run("mkfs.ext4", "-q", "-O", "^has_journal", inner.image, "400M")
	inner.mount()
	t.Cleanup(func() { _ = syscall.Unmount(inner.dir, syscall.MNT_DETACH) })
	return sceneOf(r, "", outer.freezeForAWhile)
}

// The master waits for its own sync and for two slaves, so it must tell all three apart.
func masterOfStoppedSlave(t *testing.T, conf interop.Conf) stallScene {
	master := newStallBroker(t, conf, interop.Conf{"flushDiskType": "SYNC_FLUSH", "brokerRole": "SYNC_MASTER", "brokerId": "0",
		"totalReplicas": "3", "inSyncReplicas": "3", "peregrine.namesrvListen": interop.Address(interop.FreeBrokerPort(t))})
	s := sceneOf(master, "", nil)
	var slave *interop.Replica
	for id := range 2 {
		slave = newStallBroker(t, interop.Conf{"brokerRole": "SLAVE", "brokerId": fmt.Sprint(id + 1),
			"namesrvAddr": master.Conf["peregrine.namesrvListen"]}).Start()
	}
	// An empty slave connects again after its first records, and sends fail meanwhile.
	send := remotingSender(t, s, 1)
	interop.Await(t, "sends that are replicated for a second", func() (err error) {
		for i := 0; i < 100 && err == nil; i++ {
			time.Sleep(10 * time.Millisecond)
			err = send()
		}
		return err
	})
	s.detail = "the slave at " + addressOf(slave, master, send)
	s.provoke = func() { stopForAWhile(slave) }
	return s
}

// addressOf returns the address from which a slave has connected. That is the connection which
// falls behind while the slave is stopped.
func addressOf(slave, master *interop.Replica, send func() error) (addr string) {
	interop.FreezeProcess(slave.T, slave.Process.Pid())
	sent := make(chan error)
	go func() { sent <- send() }()
	interop.Await(master.T, "one slave to be behind", func() error {
		time.Sleep(200 * time.Millisecond) // for the other slave
		var status wire.HARuntimeInfo
		response, err := master.Call(wire.RequestGetBrokerHAStatus, nil, "")
		interop.Must(master.T, err)
		interop.Must(master.T, json.Unmarshal(response.Body, &status))
		behind := slices.DeleteFunc(status.HAConnectionInfo, func(c wire.HAConnectionRuntimeInfo) bool { return c.Diff == 0 })
		if len(behind) != 1 {
			return fmt.Errorf("these are behind: %+v", behind)
		}
		addr = behind[0].Addr
		return nil
	})
	slave.Signal(syscall.SIGCONT)
	interop.Must(master.T, <-sent)
	return addr
}

// The huge request is always a Remoting batch. No gRPC request takes a loop that long, because a
// call may have fewer messages, and costly calls go to a worker.
func brokerWithHugeRequests(t *testing.T, conf interop.Conf) stallScene {
	r := newStallBroker(t, conf, interop.Conf{"maxMessageSize": "16000000", "mappedFileSizeCommitLog": fmt.Sprint(1 << 30)})
	s := sceneOf(r, "SEND_BATCH_MESSAGE from 127.0.0.1:", nil)
	send := remotingSender(t, s, 65_000)
	s.provoke = func() { interop.Must(t, send()) }
	return s
}

// The broker is embedded in a child of this program, which stops the world for each line of input.
func brokerInStoppedWorld(t *testing.T, conf interop.Conf) stallScene {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), loopsVariable+"="+conf["peregrine.eventLoops"], "TMPDIR="+t.TempDir())
	lines := make(chan string, 1)
	p, err := interop.StartProcess("the broker", filepath.Join(t.TempDir(), "log"), cmd, func(line []byte) { lines <- string(line) })
	interop.Must(t, err)
	t.Cleanup(p.Kill)
	addr, grpcAddr, _ := strings.Cut(<-lines, " ")
	return stallScene{addr, grpcAddr, "", func() {
		interop.Must(t, p.WriteLine(""))
		<-lines
	}}
}

const loopsVariable = "PEREGRINE_TEST_STOPPED_WORLD_LOOPS"

// init is the main function of that child. The collector can stop the world only when each
// goroutine has stopped, and one goroutine sleeps without telling the runtime.
func init() {
	if os.Getenv(loopsVariable) == "" {
		return
	}
	runtime.GOMAXPROCS(8)
	b, err := embedded.Start(embedded.Options{Settings: interop.Conf{"peregrine.eventLoops": os.Getenv(loopsVariable)},
		Topics: []embedded.Topic{{Name: stallTopic}}})
	if err != nil {
		panic(err)
	}
	fmt.Println(b.Addr(), b.Endpoint())
	for input := bufio.NewScanner(os.Stdin); input.Scan(); fmt.Println("done") {
		go sleepUnseen(unix.NsecToTimespec(int64(provokedLength)))
		time.Sleep(5 * time.Millisecond)
		runtime.GC()
	}
	os.Exit(0)
}

// sleepUnseen has no check of its stack, at which the runtime could stop it between two attempts.
//
//go:nosplit
func sleepUnseen(left unix.Timespec) {
	for errno := syscall.EINTR; errno == syscall.EINTR; {
		_, _, errno = syscall.RawSyscall(unix.SYS_NANOSLEEP, uintptr(unsafe.Pointer(&left)), uintptr(unsafe.Pointer(&left)), 0)
	}
}
