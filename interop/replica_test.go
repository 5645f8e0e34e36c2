//go:build integration

package interop

import (
	"bytes"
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

const (
	// replicaWait only guards against a hang.
	replicaWait = 3 * time.Minute
	// replicaFileBytes is small, so that the logs roll.
	replicaFileBytes = 256 << 10
)

var keepReplicas = flag.String("replicas.keep", "", "keep the stores and logs of replicas in this directory")

// conf holds keys of broker.conf.
type conf = map[string]string

func merged(all ...conf) conf {
	result := conf{}
	for _, c := range all {
		maps.Copy(result, c)
	}
	return result
}

// replica is a broker of broker-a, either peregrine or Apache RocketMQ. It keeps its ports and its
// store when it restarts, also as the other kind.
type replica struct {
	t         *testing.T
	apache    bool
	binary    string // of peregrine
	dir       string
	host      string // on which it listens
	namespace string // its network namespace, or empty
	ports     brokerPorts
	conf      conf
	security  wireclient.Security // of the test's requests
	process   *Process
}

func newReplica(t *testing.T, apache bool, settings ...conf) *replica {
	ports, err := newBrokerPorts()
	must(t, err)
	r := &replica{t: t, apache: apache, binary: peregrineBinary(t), dir: t.TempDir(), host: loopback, ports: ports}
	if *keepReplicas != "" {
		r.dir = filepath.Join(*keepReplicas, t.Name(), fmt.Sprint(ports.broker))
		must(t, os.MkdirAll(r.dir, 0o755))
	}
	r.conf = merged(conf{"brokerName": "broker-a", "brokerIP1": loopback, "brokerIP2": loopback, "listenPort": fmt.Sprint(ports.broker),
		"haListenPort": fmt.Sprint(ports.broker + 1), "storePathRootDir": r.store(), "cleanFileForciblyEnable": "false",
		"mappedFileSizeCommitLog": fmt.Sprint(replicaFileBytes), "maxHashSlotNum": "10000", "maxIndexNum": "400000"}, merged(settings...))
	t.Cleanup(func() {
		if r.process == nil {
			return
		}
		if r.process.kill(); t.Failed() {
			t.Logf("%v:\n%s", r, LogTail(r.process.LogFile))
		}
	})
	return r
}

func (r *replica) String() string { return fmt.Sprint("replica ", r.ports.broker) }
func (r *replica) addr() string   { return fmt.Sprint(r.host, ":", r.ports.broker) }
func (r *replica) store() string  { return filepath.Join(r.dir, "store") }

// start returns once the broker responds, which may be before it has a role.
func (r *replica) start(changes ...conf) *replica {
	t := r.t
	t.Helper()
	r.conf = merged(r.conf, merged(changes...))
	var err error
	if r.apache {
		r.process, _, err = StartApacheReplica(ApacheOptions{Dir: r.dir, Heap: "512m",
			ClassPath: need(t, "replication", func() (string, error) { return bed.tools.ServerClassPath(apacheVersion) }),
			Settings: merged(conf{"waitTimeMillsInSendQueue": "20000", "waitTimeMillsInPullQueue": "20000",
				"osPageCacheBusyTimeOutMills": "20000"}, r.conf)})
	} else {
		args := []string{r.binary, "serve", "--bind", r.host}
		if r.namespace != "" {
			args = append([]string{"ip", "netns", "exec", r.namespace}, args...)
		}
		closed := conf{"peregrine.namesrvListen": "off", "peregrine.grpcListen": "off", "peregrine.http": "off"}
		for key, value := range merged(closed, conf{"peregrine.graceMs": "0"}, r.conf) {
			args = append(args, key+"="+value)
		}
		r.process, err = StartProcess("peregrine", filepath.Join(r.dir, "peregrine.log"), command(r.dir, args[0], args[1:]...), nil)
	}
	must(t, err)
	await(t, fmt.Sprint("the start of ", r), func() error {
		r.checkRunning()
		_, err := r.logEnd()
		return err
	})
	return r
}

func (r *replica) checkRunning() {
	r.t.Helper()
	select {
	case <-r.process.Exited():
		r.t.Fatalf("%v has exited with code %d", r, r.process.ExitCode())
	default:
	}
}

func (r *replica) kill() {
	r.t.Helper()
	r.checkRunning()
	r.process.kill()
}

func (r *replica) stop() {
	r.t.Helper()
	r.checkRunning()
	if must(r.t, r.process.Stop(syscall.SIGTERM, apacheStopMax)); !r.apache && r.process.ExitCode() != 0 {
		r.t.Fatalf("%v has exited with code %d after SIGTERM", r, r.process.ExitCode())
	}
}

func (r *replica) signal(s syscall.Signal) { must(r.t, syscall.Kill(r.process.Pid(), s)) }

// freeze returns once the process has stopped. SIGSTOP alone takes effect only when one of its
// threads gets a CPU, and on a busy machine the others go on serving requests until then.
func freeze(t testing.TB, pid int) {
	t.Helper()
	var status syscall.WaitStatus
	err := syscall.Kill(pid, syscall.SIGSTOP)
	for err == nil && !status.Stopped() {
		if _, err = syscall.Wait4(pid, &status, syscall.WUNTRACED, nil); err == syscall.EINTR {
			err = nil
		}
	}
	if err != nil {
		t.Fatalf("freezing process %d: %v", pid, err)
	}
}

// await fails the test unless try succeeds within replicaWait.
func await(t *testing.T, what string, try func() error) {
	t.Helper()
	if err := retry(replicaWait, try); err != nil {
		t.Fatalf("waiting for %s: %v", what, err)
	}
}

// unless returns nil if ok, and otherwise an error.
func unless(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

func (r *replica) dial() (*RawClient, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	conn, err := r.security.Dial(ctx, r.addr(), wire.EncodingJSON)
	return &RawClient{conn}, err
}

// call sends a request on a new connection. Any code but SUCCESS is an error.
func (r *replica) call(code wire.RequestCode, header any, body string) (*wire.Command, error) {
	c, err := r.dial()
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return callOK(c, code, header, body)
}

func (r *replica) logEnd() (int64, error) {
	var info wire.KVTable
	cmd, err := r.call(wire.RequestGetBrokerRuntimeInfo, nil, "")
	if err == nil {
		err = wire.DecodeBody(cmd.Body, &info)
	}
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(info.Table["commitLogMaxOffset"], 10, 64)
}

func (r *replica) createTopic(topic string, queues int32) {
	r.t.Helper()
	await(r.t, "the creation of "+topic, func() error {
		_, err := r.call(wire.RequestUpdateAndCreateTopic, TopicHeader(topic, queues), "")
		return err
	})
}

// id returns the id that the controller has assigned, or 0.
func (r *replica) id() int64 {
	data, _ := os.ReadFile(filepath.Join(r.store(), "brokerIdentity"))
	id, _ := strconv.ParseInt(string(data[bytes.LastIndexByte(data, '#')+1:]), 10, 64)
	return id
}

// readLog returns the records and end-of-file marks in the log's files, without the padding.
func (r *replica) readLog() (log []byte, records []message.View) {
	files, _ := filepath.Glob(filepath.Join(r.store(), "commitlog", "0*"))
	for _, file := range files {
		data, err := os.ReadFile(file)
		must(r.t, err)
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

// awaitEqualLogs requires that the logs become equal, and that they span several files.
func awaitEqualLogs(t *testing.T, all ...*replica) {
	t.Helper()
	await(t, "equal logs", func() error {
		want, _ := all[0].readLog()
		for _, r := range all[1:] {
			if got, _ := r.readLog(); !bytes.Equal(got, want) {
				return fmt.Errorf("%v has %d bytes, and %v %d other ones", all[0], len(want), r, len(got))
			}
		}
		return unless(len(want) > replicaFileBytes, "only %d bytes", len(want))
	})
}

// verifyStore runs dump --verify on a stopped replica.
func (r *replica) verifyStore() {
	r.t.Helper()
	args := []string{"dump", "--verify", "--store", r.store()}
	for _, key := range []string{"mappedFileSizeCommitLog", "maxHashSlotNum", "maxIndexNum"} {
		args = append(args, key+"="+r.conf[key])
	}
	if out, err := command(r.dir, r.binary, args...).CombinedOutput(); err != nil {
		r.t.Errorf("%v: dump --verify: %v\n%s", r, err, out)
	}
}

func placementOf(v *message.View) placement {
	return placement{id: binary.BigEndian.Uint64(v.Body), queue: int32(v.QueueID), offset: int64(v.QueueOffset),
		phy: int64(v.PhyOffset), store: int(v.StoreHost.Port)}
}

// group is the replicas of broker-a in controller mode.
type group struct {
	t                        *testing.T
	replicas                 []*replica
	controllers, nameServers []string
}

// newGroup prepares three nodes like those of deploy/cluster. They reach each other at host.
func newGroup(t *testing.T, host string, settings ...conf) *group {
	g := newGroupOn(t, func(*replica) {}, settings...)
	for _, r := range g.replicas {
		for _, key := range []string{"brokerIP1", "brokerIP2", "controllerDLegerPeers", "namesrvAddr"} {
			r.conf[key] = strings.ReplaceAll(r.conf[key], loopback, host)
		}
		r.conf["namesrvAddr"] = strings.Replace(r.conf["namesrvAddr"], host, loopback, 1) // its own
	}
	return g
}

// newGroupOn is newGroup for nodes that place gives their hosts.
func newGroupOn(t *testing.T, place func(*replica), settings ...conf) *group {
	g := &group{t: t}
	var peers []string
	for i := range 3 {
		r := newReplica(t, false, settings...)
		place(r)
		g.replicas = append(g.replicas, r)
		g.controllers = append(g.controllers, fmt.Sprint(r.host, ":", freePort(t)))
		g.nameServers = append(g.nameServers, fmt.Sprint(r.host, ":", r.ports.nameServer))
		peers = append(peers, fmt.Sprintf("n%d-%s", i, g.controllers[i]))
	}
	for i, r := range g.replicas {
		others := strings.Join(slices.Delete(slices.Clone(g.nameServers), i, i+1), ";")
		r.conf = merged(r.conf, conf{"enableControllerMode": "true", "enableControllerInNamesrv": "true",
			"controllerDLegerGroup": "g", "controllerDLegerPeers": strings.Join(peers, ";"), "controllerDLegerSelfId": fmt.Sprint("n", i),
			"brokerIP1": r.host, "brokerIP2": r.host, "peregrine.namesrvListen": g.nameServers[i],
			"namesrvAddr": g.nameServers[i] + ";" + others})
	}
	return g
}

func (g *group) start() *group {
	g.t.Helper()
	for _, r := range g.replicas {
		r.start()
	}
	g.awaitInSync()
	return g
}

// askControllers returns the first successful response.
func (g *group) askControllers(code wire.RequestCode, header any, decode func(*wire.Command) error) (err error) {
	for _, addr := range g.controllers {
		var conn *wireclient.Conn
		var cmd *wire.Command
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		conn, err = g.replicas[0].security.Dial(ctx, addr, wire.EncodingJSON)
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

// state returns the master and the ids of the SyncStateSet according to the controller.
func (g *group) state() (master *replica, set []int64, err error) {
	var h wire.MasterHeader
	var body wire.SyncStateSet
	err = g.askControllers(wire.RequestControllerGetReplicaInfo, wire.GetReplicaInfoRequestHeader{BrokerName: "broker-a"},
		func(cmd *wire.Command) error {
			return errors.Join(wire.DecodeHeader(cmd, &h), wire.DecodeBody(cmd.Body, &body))
		})
	i := slices.IndexFunc(g.replicas, func(r *replica) bool { return r.id() == h.MasterBrokerID })
	if err != nil || i < 0 || h.MasterBrokerID == 0 {
		return nil, nil, errors.Join(errors.New("no master"), err)
	}
	return g.replicas[i], body.SyncStateSet, nil
}

// awaitInSync returns the master once the SyncStateSet consists of all replicas.
func (g *group) awaitInSync() (master *replica) {
	g.t.Helper()
	await(g.t, "a full SyncStateSet", func() (err error) {
		var set []int64
		for _, r := range g.replicas {
			r.checkRunning()
		}
		if master, set, err = g.state(); err != nil {
			return err
		}
		missing := slices.ContainsFunc(g.replicas, func(r *replica) bool { return !slices.Contains(set, r.id()) })
		return unless(!missing && len(set) == len(g.replicas), "%v has the set %v", master, set)
	})
	return master
}

// elect asks once for r to become the master.
func (g *group) elect(r *replica) error {
	return g.askControllers(wire.RequestControllerElectMaster, wire.ElectMasterRequestHeader{ClusterName: "DefaultCluster",
		BrokerName: "broker-a", BrokerID: r.id(), DesignateElect: true, InvokeTime: time.Now().UnixMilli()},
		func(*wire.Command) error { return nil })
}

func (g *group) others(r *replica) []*replica {
	return slices.DeleteFunc(slices.Clone(g.replicas), func(other *replica) bool { return other == r })
}
