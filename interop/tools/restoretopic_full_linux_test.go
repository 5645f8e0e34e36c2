//go:build full

package tools

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// stepRelay forwards connections to a broker, and reports each request that can change something.
type stepRelay struct{ onChange atomic.Pointer[func()] }

func (s *stepRelay) serve(l net.Listener, target string) {
	for client, err := l.Accept(); err == nil; client, err = l.Accept() {
		go s.connect(client, target)
	}
}

func (s *stepRelay) connect(client net.Conn, target string) {
	defer client.Close()
	broker, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer broker.Close()
	// A response is held back until onChange has returned, so that the command cannot go on.
	turn := make(chan struct{}, 1)
	go func() {
		defer client.Close()
		for frame := readFrame(broker); frame != nil; frame = readFrame(broker) {
			turn <- struct{}{}
			_, _ = client.Write(frame)
			<-turn
		}
	}()
	for frame := readFrame(client); frame != nil; frame = readFrame(client) {
		turn <- struct{}{}
		_, _ = broker.Write(frame)
		if onChange := s.onChange.Load(); onChange != nil && isChange(frame) {
			(*onChange)()
		}
		<-turn
	}
}

// isChange is false for a dry run, and for a request that only asks for the broker's clock.
func isChange(frame []byte) bool {
	var cmd wire.Command
	if new(wire.Decoder).Decode(frame[4:], &cmd) != nil {
		return false
	}
	_, isDryRun := cmd.GetExt("dryRun")
	deadline, hasDeadline := cmd.GetExt(wire.DeadlineField)
	isStore := wire.RequestCode(cmd.Code) == wire.RequestRestoreTopic && !isDryRun
	return isStore || (hasDeadline && string(deadline) != wire.DeadlineUnknown)
}

// readFrame returns nil at the end of the connection.
func readFrame(conn net.Conn) []byte {
	frame := make([]byte, 4)
	if _, err := io.ReadFull(conn, frame); err != nil {
		return nil
	}
	frame = append(frame, make([]byte, binary.BigEndian.Uint32(frame))...)
	if _, err := io.ReadFull(conn, frame[4:]); err != nil {
		return nil
	}
	return frame
}

// The messages of a restoreLab need three requests.
const labMessages, labBodyBytes = 150, 1000

// restoreLab is a lone broker behind a stepRelay, with the backup of a deleted topic.
type restoreLab struct {
	stepRelay
	*interop.Replica
	nameServer, scratch string
}

func (l *restoreLab) command(line string) *exec.Cmd {
	cmd := interop.Command(l.Dir, l.Binary, append(strings.Fields(line), "-n", l.nameServer)...)
	cmd.Env = append(cmd.Env, "TMPDIR="+l.scratch)
	return cmd
}

func (l *restoreLab) run(line string) string {
	l.T.Helper()
	var stderr strings.Builder
	cmd := l.command(line)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		l.T.Fatalf("%s: %v: %s", line, err, &stderr)
	}
	return string(out)
}

func (l *restoreLab) pop() (count int) {
	cmd, err := l.Call(wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: "popping", Topic: "orders", MaxMsgNums: 2,
		InvisibleTime: time.Hour.Milliseconds()}, "")
	interop.Must(l.T, err)
	return len(cmd.Body)
}

func newRestoreLab(t *testing.T) *restoreLab {
	port := interop.FreeBrokerPort(t)
	l := &restoreLab{nameServer: interop.Address(port), scratch: t.TempDir()}
	l.Replica = interop.NewReplica(t, false, interop.Conf{"brokerIP1": interop.NetworkHost, "peregrine.namesrvListen": l.nameServer})
	listener, err := net.Listen("tcp", fmt.Sprint(interop.NetworkHost, ":", l.Ports.Broker))
	interop.Must(t, err)
	t.Cleanup(func() { listener.Close() })
	go l.serve(listener, l.Start().Addr())

	for _, line := range []string{"topic create orders -q 1", "group create pulling --topic orders", "group create popping --topic orders",
		"backup saved", fmt.Sprint("produce orders --count ", labMessages, " ", strings.Repeat("x", labBodyBytes)),
		"consume orders --group pulling --count 50", "produce orders --count 3 --delay 1h later"} {
		l.run(line)
	}
	l.pop()
	time.Sleep(2 * time.Second) // the log gets the offsets in batches
	l.run("produce orders --delay 2s overdue")
	l.run("topic delete orders --yes")
	l.run("backup saved")
	time.Sleep(2 * time.Second)
	return l
}

// state returns the messages, the timers, the offsets and the retries, with each line only once if
// repeats are allowed.
func (l *restoreLab) state(allowsRepeats bool) string {
	var messages string
	interop.Await(l.T, "the overdue timer", func() error {
		messages = l.run("consume orders --from beginning --template {{.id}}:{{.offset}}")
		return interop.Unless(strings.Count(messages, "\n") > labMessages, "it has not come")
	})
	lines := strings.Fields(messages)
	pending := l.run("message timers orders --template timer:{{.id}}") + l.run("consume %RETRY%popping_orders --template retry:{{.id}}")
	for _, line := range lines[labMessages:] {
		id, _, _ := strings.Cut(line, ":")
		pending += "overdue:" + id + "\n"
	}
	lines = lines[:labMessages]
	seen := map[string]bool{}
	for line := range strings.FieldsSeq(pending) {
		if !seen[line] || !allowsRepeats {
			lines = append(lines, line)
		}
		seen[line] = true
	}
	for _, group := range []string{"pulling", "popping"} {
		lines = append(lines, l.run("consume orders --count 1 --template {{.offset}} --group "+group))
	}
	return strings.Join(lines, "\n")
}

// Each round kills one side at a later request, and then runs the command again.
func TestTopicRestoreSurvivesAKillAtEachStep(t *testing.T) {
	t.Parallel()
	const restore = "topic restore orders --from saved --yes"
	l := newRestoreLab(t)
	var steps atomic.Int32
	l.onChange.Store(new(func() { steps.Add(1) }))
	l.run(restore)
	l.onChange.Store(nil)
	want := l.state(false)
	t.Logf("the restore has %d steps, and leaves:\n%s", steps.Load(), want[strings.Index(want, "timer:"):])

	for _, c := range []struct {
		name        string
		killsBroker bool
		after       time.Duration // from the request to the kill
	}{{"the command", false, 0}, {"the broker at once", true, 0}, {"the broker before its response", true, 100 * time.Millisecond}} {
		for step := range steps.Load() {
			l.run("topic delete orders --yes")
			var left atomic.Int32
			left.Store(step)
			reached, killed := make(chan struct{}), make(chan struct{})
			l.onChange.Store(new(func() {
				if left.Add(-1) == -1 {
					close(reached)
					<-killed
				}
			}))
			cmd := l.command(restore)
			interop.Must(t, cmd.Start())
			<-reached
			time.Sleep(c.after)
			if c.killsBroker {
				l.Kill()
				l.Start()
			} else {
				interop.Must(t, cmd.Process.Kill())
			}
			close(killed)
			if err := cmd.Wait(); err != nil && c.killsBroker {
				t.Fatalf("the command has not waited for the broker in step %d: %v", step, err)
			}
			l.onChange.Store(nil)

			// A client must find the topic either complete, or closed.
			out, _ := l.command("consume orders --from beginning --raw").Output()
			if len(out) > 0 && len(out) < labMessages*labBodyBytes {
				t.Errorf("after a kill of %s in step %d, a consumer gets %d bytes", c.name, step, len(out))
			}
			l.run(restore)
			if got := l.state(c.killsBroker); got != want {
				t.Fatalf("after a kill of %s in step %d, the topic ends in:\n%s", c.name, step, got[len(got)-600:])
			}
			if files, _ := os.ReadDir(l.scratch); len(files) > 0 {
				t.Fatalf("after a kill of %s in step %d, %s is left", c.name, step, files[0].Name())
			}
		}
	}
}
