//go:build integration

package interop

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// ReplicaFileBytes is small, so that the logs roll.
const ReplicaFileBytes = 256 << 10

var keepReplicas = flag.String("replicas.keep", "", "keep the stores and logs of replicas in this directory")

// Conf holds keys of broker.conf.
type Conf = map[string]string

// Merged returns a new Conf with the keys of all arguments. Later values replace earlier values.
func Merged(all ...Conf) Conf {
	result := Conf{}
	for _, c := range all {
		maps.Copy(result, c)
	}
	return result
}

// Replica is a broker of broker-a, either peregrine or Apache RocketMQ. It keeps its ports and its
// store when it restarts, also as the other kind.
type Replica struct {
	T        *testing.T
	Apache   bool
	Release  string // of Apache RocketMQ; ApacheVersion if empty
	Binary   string // of peregrine
	Dir      string
	Host     string  // on which it listens
	machine  Machine // zero unless it has a network namespace
	Ports    BrokerPorts
	Conf     Conf
	Security wireclient.Security // of the test's requests
	Process  *Process

	// Launcher, if set, is a command such as "ip netns exec NAME" that replaces itself with the
	// broker.
	Launcher []string
}

// Machine is a network namespace on the bridge of Namespaces.
type Machine struct {
	Namespace, IP string
	port          string // of the bridge
}

// NewReplica reserves the ports and the directory of a replica, but does not start it. The replica
// is killed when the test ends.
func NewReplica(t *testing.T, apache bool, settings ...Conf) *Replica {
	ports, err := NewBrokerPorts()
	Must(t, err)
	r := &Replica{T: t, Apache: apache, Binary: PeregrineBinary(t), Dir: t.TempDir(), Host: Loopback, Ports: ports}
	if *keepReplicas != "" {
		r.Dir = filepath.Join(*keepReplicas, t.Name(), fmt.Sprint(ports.Broker))
		Must(t, os.MkdirAll(r.Dir, 0o755))
	}
	r.Conf = Merged(Conf{"brokerName": "broker-a", "brokerIP1": Loopback, "brokerIP2": Loopback, "listenPort": fmt.Sprint(ports.Broker),
		"haListenPort": fmt.Sprint(ports.Broker + 1), "storePathRootDir": r.Store(), "cleanFileForciblyEnable": "false",
		"mappedFileSizeCommitLog": fmt.Sprint(ReplicaFileBytes), "maxHashSlotNum": "10000", "maxIndexNum": "400000"}, Merged(settings...))
	t.Cleanup(func() {
		if r.Process == nil {
			return
		}
		if r.Process.Kill(); t.Failed() {
			t.Logf("%v:\n%s", r, LogTail(r.Process.LogFile))
		}
	})
	return r
}

func (r *Replica) String() string { return fmt.Sprint("replica ", r.Ports.Broker) }

// Addr returns the HOST:PORT of the broker.
func (r *Replica) Addr() string { return fmt.Sprint(r.Host, ":", r.Ports.Broker) }

// Store returns the directory that is the broker's storePathRootDir.
func (r *Replica) Store() string { return filepath.Join(r.Dir, "store") }

// Start returns once the broker responds, which may be before it has a role.
func (r *Replica) Start(changes ...Conf) *Replica {
	t := r.T
	t.Helper()
	r.Conf = Merged(r.Conf, Merged(changes...))
	var err error
	if r.Apache {
		r.Process, _, err = StartApacheReplica(ApacheOptions{Dir: r.Dir, Heap: "512m", Launcher: r.Launcher,
			ClassPath: Need(t, "replication", func() (string, error) { return Tools.ServerClassPath(cmp.Or(r.Release, ApacheVersion)) }),
			Settings: Merged(Conf{"waitTimeMillsInSendQueue": "20000", "waitTimeMillsInPullQueue": "20000",
				"osPageCacheBusyTimeOutMills": "20000"}, r.Conf)})
	} else {
		args := slices.Concat(r.Launcher, []string{r.Binary, "serve", "--bind", r.Host})
		closed := Conf{"peregrine.namesrvListen": "off", "peregrine.grpcListen": "off", "peregrine.http": "off"}
		for key, value := range Merged(closed, Conf{"peregrine.graceMs": "0"}, r.Conf) {
			args = append(args, key+"="+value)
		}
		r.Process, err = StartProcess("peregrine", filepath.Join(r.Dir, "peregrine.log"), Command(r.Dir, args[0], args[1:]...), nil)
	}
	Must(t, err)
	Await(t, fmt.Sprint("the start of ", r), func() error {
		r.checkRunning()
		_, err := r.LogEnd()
		return err
	})
	return r
}

func (r *Replica) checkRunning() {
	r.T.Helper()
	select {
	case <-r.Process.Exited():
		r.T.Fatalf("%v has exited with code %d", r, r.Process.ExitCode())
	default:
	}
}

// Kill ends the replica with SIGKILL. The test fails if the replica has already exited.
func (r *Replica) Kill() {
	r.T.Helper()
	r.checkRunning()
	r.Process.Kill()
}

// Stop ends the replica with SIGTERM, and requires that peregrine exits with code 0.
func (r *Replica) Stop() {
	r.T.Helper()
	r.checkRunning()
	if Must(r.T, r.Process.Stop(syscall.SIGTERM, apacheStopMax)); !r.Apache && r.Process.ExitCode() != 0 {
		r.T.Fatalf("%v has exited with code %d after SIGTERM", r, r.Process.ExitCode())
	}
}

// Signal sends a signal to the replica, and does not wait for its effect.
func (r *Replica) Signal(s syscall.Signal) { Must(r.T, syscall.Kill(r.Process.Pid(), s)) }

// Dial connects to the broker with r.Security. The caller closes the connection.
func (r *Replica) Dial() (*RawClient, error) {
	ctx, cancel := context.WithTimeout(context.Background(), CallTimeout)
	defer cancel()
	conn, err := r.Security.Dial(ctx, r.Addr(), wire.EncodingJSON)
	return &RawClient{conn}, err
}

// Call sends a request on a new connection. Any code but SUCCESS is an error.
func (r *Replica) Call(code wire.RequestCode, header any, body string) (*wire.Command, error) {
	c, err := r.Dial()
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return CallOK(c, code, header, body)
}

// LogEnd asks the broker for the offset, in bytes, at which its commit log ends.
func (r *Replica) LogEnd() (int64, error) {
	var info wire.KVTable
	cmd, err := r.Call(wire.RequestGetBrokerRuntimeInfo, nil, "")
	if err == nil {
		err = wire.DecodeBody(cmd.Body, &info)
	}
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(info.Table["commitLogMaxOffset"], 10, 64)
}

// CreateTopic repeats the request until the broker accepts it, since the broker may not be the
// master yet.
func (r *Replica) CreateTopic(topic string, queues int32) {
	r.T.Helper()
	Await(r.T, "the creation of "+topic, func() error {
		_, err := r.Call(wire.RequestUpdateAndCreateTopic, TopicHeader(topic, queues), "")
		return err
	})
}

// ID returns the id that the controller has assigned, or 0.
func (r *Replica) ID() int64 {
	data, _ := os.ReadFile(filepath.Join(r.Store(), "brokerIdentity"))
	id, _ := strconv.ParseInt(string(data[bytes.LastIndexByte(data, '#')+1:]), 10, 64)
	return id
}

// ReadLog returns the records and end-of-file marks in the log's files, without the padding.
func (r *Replica) ReadLog() (log []byte, records []message.View) {
	files, _ := filepath.Glob(filepath.Join(r.Store(), "commitlog", "0*"))
	for _, file := range files {
		data, err := os.ReadFile(file)
		Must(r.T, err)
		for len(data) > 0 {
			var v message.View
			if err := message.ParseView(data, &v); errors.Is(err, message.ErrBlank) {
				log = append(log, data[:message.BlankBytes]...)
				break
			} else if err != nil {
				return log, records
			}
			log, records, data = append(log, data[:v.Size]...), append(records, v), data[v.Size:]
		}
	}
	return log, records
}

// AwaitEqualLogs requires that the logs become equal, and that they span several files.
func AwaitEqualLogs(t *testing.T, all ...*Replica) {
	t.Helper()
	Await(t, "equal logs", func() error {
		want, _ := all[0].ReadLog()
		for _, r := range all[1:] {
			if got, _ := r.ReadLog(); !bytes.Equal(got, want) {
				return fmt.Errorf("%v has %d bytes, and %v %d other ones", all[0], len(want), r, len(got))
			}
		}
		return Unless(len(want) > ReplicaFileBytes, "only %d bytes", len(want))
	})
}

// VerifyStore runs dump --verify on a stopped replica.
func (r *Replica) VerifyStore() {
	r.T.Helper()
	args := []string{"dump", "--verify", "--store", r.Store()}
	for _, key := range []string{"mappedFileSizeCommitLog", "maxHashSlotNum", "maxIndexNum"} {
		if value, isSet := r.Conf[key]; isSet {
			args = append(args, key+"="+value)
		}
	}
	if out, err := Command(r.Dir, r.Binary, args...).CombinedOutput(); err != nil {
		r.T.Errorf("%v: dump --verify: %v\n%s", r, err, out)
	}
}

// PlacementOf returns the placement of a record that a Traffic has sent.
func PlacementOf(v *message.View) Placement {
	return Placement{id: binary.BigEndian.Uint64(v.Body), queue: int32(v.QueueID), offset: int64(v.QueueOffset),
		Phy: int64(v.PhyOffset), store: int(v.StoreHost.Port)}
}

// Group is the replicas of broker-a in controller mode.
type Group struct {
	T                        *testing.T
	Replicas                 []*Replica
	Controllers, NameServers []string
}

// NewGroup prepares three nodes like those of deploy/cluster. They reach each other at host.
func NewGroup(t *testing.T, host string, settings ...Conf) *Group {
	g := NewGroupOn(t, func(*Replica) {}, settings...)
	for _, r := range g.Replicas {
		for _, key := range []string{"brokerIP1", "brokerIP2", "controllerDLegerPeers", "namesrvAddr"} {
			r.Conf[key] = strings.ReplaceAll(r.Conf[key], Loopback, host)
		}
		r.Conf["namesrvAddr"] = strings.Replace(r.Conf["namesrvAddr"], host, Loopback, 1) // its own
	}
	return g
}

// NewGroupOn is NewGroup for nodes that place gives their hosts.
func NewGroupOn(t *testing.T, place func(*Replica), settings ...Conf) *Group {
	g := &Group{T: t}
	var peers []string
	for i := range 3 {
		r := NewReplica(t, false, settings...)
		place(r)
		g.Replicas = append(g.Replicas, r)
		g.Controllers = append(g.Controllers, fmt.Sprint(r.Host, ":", FreeBrokerPort(t)))
		g.NameServers = append(g.NameServers, fmt.Sprint(r.Host, ":", r.Ports.NameServer))
		peers = append(peers, fmt.Sprintf("n%d-%s", i, g.Controllers[i]))
	}
	for i, r := range g.Replicas {
		others := strings.Join(slices.Delete(slices.Clone(g.NameServers), i, i+1), ";")
		r.Conf = Merged(r.Conf, Conf{"enableControllerMode": "true", "enableControllerInNamesrv": "true",
			"controllerDLegerGroup": "g", "controllerDLegerPeers": strings.Join(peers, ";"), "controllerDLegerSelfId": fmt.Sprint("n", i),
			"brokerIP1": r.Host, "brokerIP2": r.Host, "peregrine.namesrvListen": g.NameServers[i],
			"namesrvAddr": g.NameServers[i] + ";" + others})
	}
	return g
}

// Start starts all replicas, waits until they are in sync, and returns g.
func (g *Group) Start() *Group {
	g.T.Helper()
	for _, r := range g.Replicas {
		r.Start()
	}
	g.AwaitInSync()
	return g
}

// askControllers returns the first successful response.
func (g *Group) askControllers(code wire.RequestCode, header any, decode func(*wire.Command) error) (err error) {
	for _, addr := range g.Controllers {
		var conn *wireclient.Conn
		var cmd *wire.Command
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		conn, err = g.Replicas[0].Security.Dial(ctx, addr, wire.EncodingJSON)
		if cancel(); err != nil {
			continue
		}
		cmd, err = conn.Do(wireclient.Request{Code: code, Header: header}, 2*time.Second)
		if conn.Close(); err == nil {
			if err = wireclient.Check(code, cmd); err == nil {
				return decode(cmd)
			}
		}
	}
	return err
}

// State returns the master and the ids of the SyncStateSet according to the controller.
func (g *Group) State() (master *Replica, set []int64, err error) {
	var h wire.MasterHeader
	var body wire.SyncStateSet
	err = g.askControllers(wire.RequestControllerGetReplicaInfo, wire.GetReplicaInfoRequestHeader{BrokerName: "broker-a"},
		func(cmd *wire.Command) error {
			return errors.Join(wire.DecodeHeader(cmd, &h), wire.DecodeBody(cmd.Body, &body))
		})
	i := slices.IndexFunc(g.Replicas, func(r *Replica) bool { return r.ID() == h.MasterBrokerID })
	if err != nil || i < 0 || h.MasterBrokerID == 0 {
		return nil, nil, errors.Join(errors.New("no master"), err)
	}
	return g.Replicas[i], body.SyncStateSet, nil
}

// AwaitInSync returns the master once the SyncStateSet consists of all replicas.
func (g *Group) AwaitInSync() (master *Replica) {
	g.T.Helper()
	Await(g.T, "a full SyncStateSet", func() (err error) {
		var set []int64
		for _, r := range g.Replicas {
			r.checkRunning()
		}
		if master, set, err = g.State(); err != nil {
			return err
		}
		missing := slices.ContainsFunc(g.Replicas, func(r *Replica) bool { return !slices.Contains(set, r.ID()) })
		return Unless(!missing && len(set) == len(g.Replicas), "%v has the set %v", master, set)
	})
	return master
}

// Elect asks once for r to become the master.
func (g *Group) Elect(r *Replica) error {
	return g.askControllers(wire.RequestControllerElectMaster, wire.ElectMasterRequestHeader{ClusterName: "DefaultCluster",
		BrokerName: "broker-a", BrokerID: r.ID(), DesignateElect: true, InvokeTime: time.Now().UnixMilli()},
		func(*wire.Command) error { return nil })
}

// Others returns a new slice with all replicas except r.
func (g *Group) Others(r *Replica) []*Replica {
	return slices.DeleteFunc(slices.Clone(g.Replicas), func(other *Replica) bool { return other == r })
}

var (
	// AsyncMaster and ClassicSlave are the roles of a pair of replicas without a controller.
	AsyncMaster  = Conf{"brokerRole": "ASYNC_MASTER", "brokerId": "0", "totalReplicas": "1", "inSyncReplicas": "1"}
	ClassicSlave = Conf{"brokerRole": "SLAVE", "brokerId": "1", "slaveReadEnable": "true"}
)

// Commit stores a group's consumer offset for queue 0 of a topic.
func (r *Replica) Commit(group, topic string, offset int64) {
	r.T.Helper()
	_, err := r.Call(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic,
		CommitOffset: offset}, "")
	Must(r.T, err)
}

// AwaitOffset waits until the replica reports the given consumer offset for queue 0 of a topic.
func (r *Replica) AwaitOffset(group, topic string, want int64) {
	r.T.Helper()
	Await(r.T, fmt.Sprintf("the offset of %s on %v", group, r), func() error {
		cmd, err := r.Call(wire.RequestQueryConsumerOffset, wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic}, "")
		if err != nil {
			return err
		}
		got, _ := cmd.GetExt("offset")
		return Unless(string(got) == fmt.Sprint(want), "%s, want %d", got, want)
	})
}

// FailOver kills the master, and returns the successor once it takes sends.
func (g *Group) FailOver(master *Replica) (successor *Replica) {
	g.T.Helper()
	master.Kill()
	Await(g.T, "a successor", func() (err error) {
		if successor, _, err = g.State(); err != nil || successor == master {
			return fmt.Errorf("the master is %v: %v", successor, err)
		}
		_, err = successor.Send("Probe", "", "")
		return err
	})
	return successor
}

// Send returns an error unless the response is SEND_OK.
func (r *Replica) Send(topic, properties, body string) (*wire.Command, error) {
	c, err := r.Dial()
	if err != nil {
		return nil, err
	}
	defer c.Close()
	cmd, err := c.Send(SendHeader(topic, 0, properties), []byte(body+"."))
	if err == nil {
		err = wireclient.Check(wire.RequestSendMessageV2, cmd)
	}
	return cmd, err
}

// Bodies counts the messages of a topic's first queue by body.
func (r *Replica) Bodies(topic string) (map[string]int, error) {
	c, err := r.Dial()
	if err != nil {
		return nil, err
	}
	defer c.Close()
	count := map[string]int{}
	_, err = c.ReadQueue(topic, 0, 0, func(v *message.View) error { count[string(v.Body)]++; return nil })
	return count, err
}

// AwaitLogged waits until the end of the replica's output contains text.
func (r *Replica) AwaitLogged(text string) {
	r.T.Helper()
	Await(r.T, fmt.Sprintf("%v to log %q", r, text), func() error {
		return Unless(strings.Contains(LogTail(r.Process.LogFile), text), "not logged")
	})
}
