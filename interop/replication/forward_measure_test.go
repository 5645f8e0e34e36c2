//go:build measure

package replication

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
	remoting "peregrine/wire/client"
)

// TestMeasureForwarding reports the CPU per send of a master and of the node that forwards to it.
// A slave also copies the log, which the same load without forwarding shows.
func TestMeasureForwarding(t *testing.T) {
	start := func(settings map[string]string) *interop.Peregrine {
		return interop.StartMeasured(t, settings).Peregrine
	}
	master := start(map[string]string{"brokerRole": "SYNC_MASTER", "inSyncReplicas": "2", "totalReplicas": "2"})
	slave := start(map[string]string{"brokerRole": "SLAVE", "brokerId": "1", "namesrvAddr": master.NameServer()})
	testutil.Eventually(t, "the slave", func() bool { _, err := slave.Fetch("/readyz"); return err == nil })
	lone := interop.StartMeasured(t, nil)
	proxy, proxyAddr := startMeasuredProxy(t, lone.Binary, lone.Peregrine)

	for _, load := range []forwardedLoad{
		{"Remoting, pipelined", false, 32}, {"Remoting, blocking", false, 1}, {"gRPC, pipelined", true, 32}, {"gRPC, blocking", true, 1},
	} {
		addr := (*interop.Peregrine).Addr
		if load.grpc {
			addr = (*interop.Peregrine).GRPCAddr
		}
		for range 3 {
			_, copying := load.run(t, addr(master), master, slave.Process)
			ofMaster, ofSlave := load.run(t, addr(slave), master, slave.Process)
			ofLone, ofProxy := load.run(t, proxyAddr, lone.Peregrine, proxy)
			t.Logf("%s: master %.1f µs, slave's forwarding %.1f µs; lone broker %.1f µs, proxy %.1f µs",
				load.name, ofMaster, ofSlave-copying, ofLone, ofProxy)
		}
	}
}

func startMeasuredProxy(t *testing.T, binary string, broker *interop.Peregrine) (_ *interop.Process, addr string) {
	port, err := interop.FreePort()
	if err != nil {
		t.Fatal(err)
	}
	ready := make(chan struct{})
	cmd := exec.Command(binary, "proxy", "-n", broker.NameServer(), "--bind", "127.0.0.1", "--http", "off", "peregrine.grpcListen=off",
		fmt.Sprint("remotingListenPort=", port))
	proxy, err := interop.StartProcess("proxy", filepath.Join(t.TempDir(), "log"), cmd, func([]byte) { close(ready) })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = proxy.Stop(syscall.SIGKILL, time.Second) })
	<-ready
	return proxy, fmt.Sprint("127.0.0.1:", port)
}

// forwardedLoad is four connections with sends of 128 bytes.
type forwardedLoad struct {
	name     string
	grpc     bool
	inFlight int // per connection
}

// run sends to addr for 2 s, and returns the µs of CPU per send.
func (l forwardedLoad) run(t *testing.T, addr string, master *interop.Peregrine, other *interop.Process) (ofMaster, ofOther float64) {
	raw, err := interop.DialRaw(master.Addr())
	if err == nil {
		defer raw.Close()
		_, err = raw.Send(interop.SendHeader("Forwarded", 0, ""), []byte("creates the topic"))
	}
	if err != nil {
		t.Fatal(err)
	}
	cpu := func(p *interop.Process) float64 {
		used, _ := sysio.CPUOf(p.Pid())
		return float64(used.Microseconds())
	}
	connection := l.overRemoting
	if l.grpc {
		connection = l.overGRPC
	}
	masterBefore, otherBefore := cpu(master.Process), cpu(other)
	until := time.Now().Add(2 * time.Second)
	var sent atomic.Int64
	var senders sync.WaitGroup
	for range 4 {
		senders.Go(func() { connection(t, addr, until, &sent) })
	}
	senders.Wait()
	time.Sleep(300 * time.Millisecond) // for dispatch and the index
	return (cpu(master.Process) - masterBefore) / float64(sent.Load()), (cpu(other) - otherBefore) / float64(sent.Load())
}

func (l forwardedLoad) overRemoting(t *testing.T, addr string, until time.Time, sent *atomic.Int64) {
	conn, err := remoting.Dial(addr, wire.EncodingJSON, time.Second)
	if err != nil {
		t.Error(err)
		return
	}
	defer conn.Close()
	var frames []byte
	for time.Now().Before(until) {
		frames = frames[:0]
		for range l.inFlight {
			h := interop.SendHeader("Forwarded", 0, fmt.Sprintf("UNIQ_KEY\x01%032X\x02WAIT\x01true\x02", sent.Add(1)))
			frames = wire.AppendSendRequestV2(frames, conn.Encoding, conn.NextOpaque(), 0, h, make([]byte, 128))
		}
		_ = conn.WriteRaw(frames, 0) // the read has the error
		for range l.inFlight {
			if cmd, err := conn.ReadCommand(0); err != nil || cmd.Code != 0 {
				t.Errorf("%v, %+v", err, cmd)
				return
			}
		}
	}
}

func (l forwardedLoad) overGRPC(t *testing.T, addr string, until time.Time, sent *atomic.Int64) {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Error(err)
		return
	}
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-mq-client-id", "measure")
	var calls sync.WaitGroup
	defer calls.Wait()
	for range l.inFlight {
		calls.Go(func() {
			for time.Now().Before(until) {
				m := &pb.Message{Topic: &pb.Resource{Name: "Forwarded"}, Body: make([]byte, 128),
					SystemProperties: &pb.SystemProperties{MessageId: fmt.Sprintf("%032X", sent.Add(1))}}
				response, err := pb.NewMessagingServiceClient(conn).SendMessage(ctx, &pb.SendMessageRequest{Messages: []*pb.Message{m}})
				if response.GetStatus().GetCode() != pb.Code_OK {
					t.Errorf("%v, %v", err, response)
					return
				}
			}
		})
	}
}
