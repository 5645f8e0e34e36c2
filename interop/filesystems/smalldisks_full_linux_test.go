//go:build full

package filesystems

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

const (
	smallDiskBytes = 256 << 20
	// largeBodyBytes is the size of the messages with which the tests fill a disk.
	largeBodyBytes = 100_000
	// messagesPerDisk is the number of large messages that have the size of a small disk.
	messagesPerDisk = smallDiskBytes / largeBodyBytes
	queuesPerTopic  = 8
)

// smallDisks is one broker or three nodes, with the default retention. Each store is on a tmpfs of
// its own. The topics are "busy", "quiet", and "sends" for the producers of the applications.
type smallDisks struct {
	*interop.Group // has no controllers if there is one broker
	master         *interop.Replica
	volumes        map[*interop.Replica]*volume
	connections    map[*interop.Process]*interop.RawClient
	// sendInterval limits the rate of the test's own sends.
	sendInterval time.Duration
	// acknowledged has the ids of the messages that the test has sent, by topic.
	acknowledged map[string][]string
}

func startSmallDisks(t *testing.T, nodes int) *smallDisks {
	s := &smallDisks{
		volumes:      map[*interop.Replica]*volume{},
		connections:  map[*interop.Process]*interop.RawClient{},
		sendInterval: 10 * time.Millisecond, // 10 MB/s of large messages
		acknowledged: map[string][]string{},
	}
	if nodes == 1 {
		r := interop.NewReplica(t, false)
		r.Conf["peregrine.namesrvListen"] = interop.Address(r.Ports.NameServer)
		s.Group = &interop.Group{T: t, Replicas: []*interop.Replica{r}, NameServers: []string{r.Conf["peregrine.namesrvListen"]}}
	} else {
		s.Group = interop.NewGroup(t, interop.Loopback)
	}
	for _, r := range s.Replicas {
		// The broker must choose its own rules and file sizes, as it does for a user.
		for _, key := range []string{"cleanFileForciblyEnable", "mappedFileSizeCommitLog", "maxHashSlotNum", "maxIndexNum"} {
			delete(r.Conf, key)
		}
		s.volumes[r] = newVolumeOfSize(t, "tmpfs", r.Store(), smallDiskBytes)
		r.Start(interop.Conf{"peregrine.grpcListen": interop.Address(r.Ports.GRPC)})
	}
	s.master = s.Replicas[0]
	if nodes > 1 {
		s.master = s.AwaitInSync()
	}
	for _, topic := range []string{"busy", "quiet", "sends"} {
		s.master.CreateTopic(topic, queuesPerTopic)
	}
	return s
}

func (s *smallDisks) commandLine() interop.CommandLine {
	return interop.CommandLine{T: s.T, Namesrv: strings.Join(s.NameServers, ";")}
}

// connection returns the test's connection to the present process of the master.
func (s *smallDisks) connection() *interop.RawClient {
	if s.connections[s.master.Process] == nil {
		conn, err := s.master.Dial()
		interop.Must(s.T, err)
		s.T.Cleanup(conn.Close)
		s.connections[s.master.Process] = conn
	}
	return s.connections[s.master.Process]
}

// trySend sends one message, to the queues of the topic in turn. The body is the message's id,
// padded with spaces to the given size. A real producer would hide a rejection by sending again.
func (s *smallDisks) trySend(topic, tag string, size int) error {
	next := time.Now().Add(s.sendInterval)
	defer func() { time.Sleep(time.Until(next)) }()
	n := len(s.acknowledged[topic])
	id := fmt.Sprint(topic, n)
	body := append([]byte(id), bytes.Repeat([]byte(" "), max(0, size-len(id)))...)
	header := interop.SendHeader(topic, int32(n%queuesPerTopic), interop.Properties("UNIQ_KEY", id, "TAGS", tag))
	response, err := s.connection().Send(header, body)
	if err != nil {
		return err
	}
	if err := wireclient.Check(wire.RequestSendMessageV2, response); err != nil {
		return err
	}
	s.acknowledged[topic] = append(s.acknowledged[topic], id)
	return nil
}

// send sends messages that must all be acknowledged, and returns their ids.
func (s *smallDisks) send(topic, tag string, count, size int) (ids []string) {
	s.T.Helper()
	first := len(s.acknowledged[topic])
	for range count {
		if err := s.trySend(topic, tag, size); err != nil {
			s.T.Fatalf("message %d of the topic %s: %v", len(s.acknowledged[topic]), topic, err)
		}
	}
	return s.acknowledged[topic][first:]
}

// awaitLag waits until the commits of a group have left it with the given lag.
func (s *smallDisks) awaitLag(group string, lag int) {
	s.T.Helper()
	interop.Await(s.T, fmt.Sprintf("a lag of %d in the group %s", lag, group), func() error {
		time.Sleep(500 * time.Millisecond)
		out, errs, _ := s.commandLine().Try("group lag " + group)
		return interop.Unless(strings.Contains(out, fmt.Sprintf("total lag: %d\n", lag)), "%s%s", out, errs)
	})
}

// leaveGroup runs a consumer until it has committed an offset in each queue of a topic, and kills
// it. The group is then owed every later message of the topic.
func (s *smallDisks) leaveGroup(program, group, topic string) {
	s.T.Helper()
	first := s.send(topic, "", queuesPerTopic, 0)
	a := s.startApplication(program, group, topic)
	a.awaitDeliveries(first)
	s.awaitLag(group, 0)
	a.Process.Kill()
}

// failOver kills the master, and returns it once another node is the master.
func (s *smallDisks) failOver() (killed *interop.Replica) {
	s.T.Helper()
	killed = s.master
	s.master = s.FailOver(killed)
	return killed
}

// finish requires that all nodes are healthy, and that none has listed a loss or has a corrupt
// store.
func (s *smallDisks) finish() {
	s.T.Helper()
	s.commandLine().OK("health --max-disk 100 --wait 2m")
	for _, r := range append(s.Others(s.master), s.master) {
		r.Stop()
		if losses, err := os.ReadFile(filepath.Join(r.Store(), "peregrine.losses")); !errors.Is(err, os.ErrNotExist) {
			s.T.Errorf("%v has listed losses: %v\n%s", r, err, losses)
		}
		r.VerifyStore()
	}
}

// application is a real client with a producer and one consumer; see interop/faults/doc.go.
type application struct {
	*interop.ClientProcess
	group string
}

// startApplication returns once the producer has sent a message and the consumer has started.
func (s *smallDisks) startApplication(program, group, topic string) *application {
	t := s.T
	t.Helper()
	address := strings.Join(s.NameServers, ";")
	if strings.HasPrefix(program, "grpc-") {
		address = s.master.Conf["peregrine.grpcListen"]
	}
	line := append(interop.Application(t, program), address)
	interop.JVMStart.Lock()
	defer interop.JVMStart.Unlock()
	a := &application{&interop.ClientProcess{Transcript: interop.NewTranscript(), T: t, Name: program, Dir: t.TempDir()}, group}
	command := interop.Command(a.Dir, line[0], line[1:]...)
	var err error
	a.Process, err = interop.StartProcess(program, filepath.Join(a.Dir, "client.log"), command, a.AddLine)
	interop.Must(t, err)
	t.Cleanup(a.LogOnFailure)
	t.Cleanup(a.Process.Kill)
	a.awaitSend()
	interop.Must(t, a.Process.WriteLine(group+" "+topic))
	interop.Await(t, "the consumer of "+group, func() error {
		return interop.Unless(len(interop.OfKind(a.Of(group), "started")) > 0, "its events: %+v", a.Of(group))
	})
	return a
}

// awaitSend waits until a further send of the application's producer has been acknowledged.
func (a *application) awaitSend() {
	a.T.Helper()
	before := len(a.Of("producer"))
	interop.Await(a.T, "a send of "+a.Name, func() error {
		events := a.Of("producer")[before:]
		return interop.Unless(len(interop.OfKind(events, "sent")) > 0, "its last event: %+v", events[max(0, len(events)-1):])
	})
}

// sendsThroughout runs work, and requires that no send of the application fails meanwhile.
func (a *application) sendsThroughout(work func()) {
	a.T.Helper()
	a.awaitSend()
	before := len(a.Of("producer"))
	work()
	a.awaitSend()
	if failed := interop.OfKind(a.Of("producer")[before:], "retry"); len(failed) > 0 {
		a.T.Fatalf("%d sends of %s have failed; the first: %s", len(failed), a.Name, failed[0].Error)
	}
}

// awaitDeliveries waits until the consumer has got each of the messages.
func (a *application) awaitDeliveries(ids []string) {
	a.T.Helper()
	interop.Await(a.T, "the deliveries to "+a.group, func() error {
		time.Sleep(500 * time.Millisecond)
		got := map[string]bool{}
		for _, e := range interop.OfKind(a.Of(a.group), "got") {
			got[e.ID] = true
		}
		missing := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return got[id] })
		examples := missing[:min(len(missing), 10)]
		return interop.Unless(len(missing) == 0, "%d of %d are missing, such as %v", len(missing), len(ids), examples)
	})
}
