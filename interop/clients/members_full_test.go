//go:build full

package clients

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
)

// These tests show with real clients that a group skips nothing that it has asked for. Each client
// has a program, which launchMembers starts. The program reads these lines, and answers each with
// "ok" or "failed":
//
//   - "KIND MEMBER GROUP TOPIC FILTER NAMESPACE" starts a consumer. KIND is push, lite, grpc,
//     broadcast, or short and shortpop for heartbeats with only a fingerprint. Each delivery prints
//     "got GROUP MEMBER TOPIC BODY".
//   - "stop MEMBER" shuts that consumer down.
//   - "send KIND TOPIC BODY DUE" sends a message, and fails unless the client reports a full
//     success. DUE is the time of delivery in Unix seconds, or 0 for no delay.

// The supported clients, each with its push consumer. "cpp" is the C++ client inside Python.
var (
	remotingClients = []string{"push-4.9.4", "push-5.5.0", "push-go", "push-cpp", "push-node"}
	grpcClients     = []string{"grpc-5.5.0", "grpc-go", "grpc-node", "grpc-python"}
	allClients      = slices.Concat(remotingClients, grpcClients)
)

// memberRun is a broker with one of those programs.
type memberRun struct {
	*consumerRun
	broker *interop.Peregrine
	kind   string
	// nameServer is where a Remoting client of Java looks for its routes.
	nameServer string
	slave      *interop.Peregrine // nil in most runs
}

// eachClient runs a test for each client, which is a kind of consumer and a language or a version
// of Java's client. With "-proxy" after that, the client goes through a proxy. With "-slave", see
// addSlave.
func eachClient(t *testing.T, conf interop.Conf, run func(*memberRun), clients ...string) {
	interop.PeregrineOnly(t)
	t.Parallel()
	for _, client := range clients {
		t.Run(client, func(t *testing.T) {
			t.Parallel()
			kind, version, _ := strings.Cut(client, "-")
			values := interop.Conf{}
			version, hasSlave := strings.CutSuffix(version, "-slave")
			if hasSlave {
				values = interop.Conf{"brokerRole": "SYNC_MASTER", "totalReplicas": "2", "slaveReadEnable": "true"}
			}
			maps.Copy(values, conf)
			broker := interop.StartBroker(t, interop.BrokerConfig{Name: "members", Values: values}, true).(*interop.Peregrine)
			r := &memberRun{newConsumerRun(t, broker.NameServer()), broker, kind, broker.NameServer(), nil}
			version, isProxied := strings.CutSuffix(version, "-proxy")
			if isProxied {
				r.nameServer, _ = interop.LaunchProxy(t, broker.NameServer())
			}
			if hasSlave {
				r.addSlave()
			}
			r.launchMembers(version)
			defer func() {
				if t.Failed() {
					t.Logf("client:\n%s", interop.LogTail(r.process.LogFile))
				}
			}()
			run(r)
		})
	}
}

func (r *memberRun) launchMembers(version string) {
	t := r.t
	dir := t.TempDir()
	var cmd *exec.Cmd
	switch version {
	case "go":
		source := map[string]string{"push": "go/members", "grpc": "sdk/go/members"}[r.kind]
		binary := interop.Need(t, "members", func() (string, error) { return interop.Tools.BuildGo(source, interop.SuiteDir) })
		cmd = interop.Command(dir, binary, r.broker.NameServer(), r.broker.GRPCAddr())
		cmd.Env = append(cmd.Env, "rocketmq.client.logRoot="+dir)
	case "cpp":
		script := interop.Need(t, "python", interop.Tools.PythonProgram)
		cmd = interop.Command(dir, interop.VenvPython(filepath.Dir(script)), script, "members="+r.broker.NameServer())
	case "python":
		script := interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallPython("sdk/python", "rocketmq") })
		cmd = interop.Command(dir, interop.VenvPython(filepath.Dir(script)), script, "endpoint="+r.broker.GRPCAddr(), "members")
	case "node":
		if r.kind == "grpc" {
			script := interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallNode("sdk/node") })
			cmd = interop.Command(dir, "node", script, "endpoint="+r.broker.GRPCAddr(), "members")
		} else {
			cmd = interop.Command(dir, "node", interop.Need(t, "node", interop.Tools.NodeProgram), "members="+r.broker.NameServer())
		}
	default:
		remoting := interop.Need(t, "members", func() (string, error) { return interop.Tools.ClientClassPath(version) })
		sdk := interop.Need(t, "members", func() (string, error) { return interop.Tools.SDKJars("5.2.2") })
		r.launch(sdk+":"+remoting, filepath.Join(interop.Tools.Root, "java", "Members.java"), r.nameServer, r.broker.GRPCAddr())
		return
	}
	var err error
	r.process, err = interop.StartProcess("members", filepath.Join(dir, "client.log"), cmd, r.note)
	interop.Must(t, err)
	t.Cleanup(r.process.Kill)
}

// join starts a member of the group G for the topic T.
func (r *memberRun) join(member, filter string) { r.do("%s %s G T %s ", r.kind, member, filter) }

// put sends the bodies PREFIX0 and so on to the first queues of T in turn, and returns them.
func (r *memberRun) put(tag, prefix string, count, queues int) (bodies []string) {
	c, err := interop.DialRaw(r.broker.Addr())
	interop.Must(r.t, err)
	defer c.Close()
	for n := range count {
		body := fmt.Sprint(prefix, n)
		properties := "UNIQ_KEY\x01" + body + "\x02TAGS\x01" + tag + "\x02__SHARDINGKEY\x01key\x02"
		if cmd, err := c.Send(interop.SendHeader("T", int32(n%queues), properties), []byte(body)); err != nil || cmd.Code != 0 {
			r.t.Fatalf("sending %s: %+v, %v", body, cmd, err)
		}
		bodies = append(bodies, body)
	}
	return bodies
}

func (r *memberRun) received(by string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.got[by+" T"])
}

// awaitAll waits until a member or a group has received some messages, in any order.
func (r *memberRun) awaitAll(by string, bodies ...[]string) {
	r.t.Helper()
	interop.Await(r.t, "the messages of "+by, func() error {
		got := r.received(by)
		missing := slices.DeleteFunc(slices.Concat(bodies...), func(body string) bool { return slices.Contains(got, body) })
		return interop.Unless(len(missing) == 0, "%v are missing", missing)
	})
}

// awaitWork sends messages with a tag until a member gets one, and checks that the group gets all.
func (r *memberRun) awaitWork(member, tag string) {
	r.t.Helper()
	before, round := len(r.received(member)), 0
	interop.Await(r.t, "a message for "+member, func() error {
		round++
		r.awaitAll("G", r.put(tag, fmt.Sprint(member, before, "-", round, "-"), 4, 4))
		return interop.Unless(len(r.received(member)) > before, "it has got nothing")
	})
}

// awaitClientLog waits until the client has logged a text.
func (r *memberRun) awaitClientLog(text string) {
	r.t.Helper()
	interop.Await(r.t, "the client's log", func() error {
		files, _ := filepath.Glob(filepath.Join(filepath.Dir(r.process.LogFile), "logs", "*", "*.log"))
		return interop.Unless(slices.ContainsFunc(append(files, r.process.LogFile), func(file string) bool {
			content, _ := os.ReadFile(file)
			return strings.Contains(string(content), text)
		}), "no %q in %v", text, files)
	})
}

func TestPullingMembersWithDifferentFilters(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 4")
		r.join("old", "paid")
		r.awaitWork("old", "paid")

		// A deployment renames the tag. Both members work, and each gets all that it selects.
		r.join("new", "refund")
		paid, refunds := r.put("paid", "paid", 40, 4), r.put("refund", "refund", 40, 4)
		r.awaitAll("new", refunds)
		r.awaitAll("old", paid)
		r.awaitAll("new", r.put("refund", "later", 40, 4))
		if wrong := slices.IndexFunc(r.received("old"), func(body string) bool { return slices.Contains(refunds, body) }); wrong >= 0 {
			r.t.Errorf("the old member has got %s", r.received("old")[wrong])
		}

		last := r.put("refund", "last", 40, 4)
		r.do("stop old")
		r.awaitAll("new", last)
	}, remotingClients...)
}

// A pull consumer reads no retry topic, so the queues of the old member wait until it has gone.
func TestLitePullMembersWithDifferentFilters(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 4")
		r.join("old", "paid")
		r.awaitWork("old", "paid")
		r.join("new", "paid||refund")
		r.awaitWork("new", "paid")
		refunds := r.put("refund", "refund", 40, 4)
		r.awaitClientLog("only another member of group G selects")
		r.do("stop old")
		r.awaitAll("new", refunds)
	}, "lite-4.9.4", "lite-5.5.0")
}

func TestGRPCMembersWithDifferentFilters(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 4")
		r.join("old", "paid")
		r.awaitWork("old", "paid")
		r.join("new", "paid||refund")
		r.join("other", "void")
		refunds, voids := r.put("refund", "refund", 80, 4), r.put("void", "void", 80, 4)
		r.awaitAll("new", refunds)
		r.awaitAll("other", voids)
		r.awaitWork("old", "paid")
	}, grpcClients...)
}

func TestRunningConsumerFollowsARecreatedTopic(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 2")
		r.join("a", "*")
		r.awaitAll("a", r.put("t", "old", 10, 2))
		r.admin("topic delete T --yes")
		r.admin("topic create T --queues 2")
		// Queue 0 grows past the consumer's position, and queue 1 does not.
		r.awaitAll("a", r.put("t", "many", 30, 1), r.put("t", "few", 4, 2))
	}, append([]string{"lite-5.5.0"}, allClients...)...)
}

// The broker must not take the offset that such a consumer has asked for to be a stale position.
func TestNewGroupStartsAtTheEndOfAnOldQueue(t *testing.T) {
	eachClient(t, expiringAtOnce, func(r *memberRun) {
		r.admin("topic create T --queues 4")
		r.put("t", "expired", 4, 4)
		r.deleteFirstLogFile()
		history := r.put("t", "history", 8, 4)
		r.join("a", "*")
		round := 0
		interop.Await(r.t, "a new message from each queue", func() error {
			round++
			bodies := r.put("t", fmt.Sprint("new", round, "-"), 4, 4)
			time.Sleep(time.Second)
			got := r.received("a")
			isMissing := func(body string) bool { return !slices.Contains(got, body) }
			return interop.Unless(!slices.ContainsFunc(bodies, isMissing), "it has got %v", got)
		})
		if got := r.received("a"); slices.ContainsFunc(got, func(body string) bool { return slices.Contains(history, body) }) {
			r.t.Errorf("the new group has got old messages: %v", got)
		}
	}, append([]string{"lite-5.5.0", "push-5.5.0-proxy", "push-4.9.4-slave"}, remotingClients...)...)
}

func TestRunningConsumerFollowsARestoredStore(t *testing.T) {
	eachClient(t, interop.Conf{"mappedFileSizeCommitLog": "1048576"}, func(r *memberRun) {
		t, store := r.t, r.broker.StoreDir()
		whileStopped := func(program string, arguments ...string) {
			interop.Must(t, r.broker.Stop(syscall.SIGTERM))
			interop.Must(t, interop.RunProgram(filepath.Dir(store), program, arguments...))
			interop.Must(t, r.broker.Start())
		}
		r.admin("topic create T --queues 1")
		r.join("a", "*")
		r.awaitAll("a", r.put("t", "kept", 5, 1))
		whileStopped("cp", "-a", "store", "backup")
		r.awaitAll("a", r.put("t", "lost", 5, 1))

		interop.Must(t, r.process.Cmd.Process.Signal(syscall.SIGSTOP))
		whileStopped("sh", "-c", "rm -r store && mv backup store")
		bodies := r.put("t", "new", 30, 1)

		// The consumer's commit must come before its first pull, which would send it back.
		r.admin("topic update T --perm w")
		interop.Must(t, r.process.Cmd.Process.Signal(syscall.SIGCONT))
		time.Sleep(7 * time.Second) // the clients commit every five seconds
		r.admin("topic update T --perm rw")
		r.awaitAll("a", bodies)
	}, allClients...)
}

func TestNewGRPCGroupConsumesAFIFOTopicInOrder(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --type FIFO")
		bodies := r.put("t", "m", 20, 1)
		r.join("a", "*")
		r.expect("a T", false, bodies...)
	}, "grpc-5.5.0", "grpc-go")
}

func TestGroupThatWasCreatedBeforehandConsumesAFIFOTopicInOrder(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --type FIFO")
		r.admin("group create G --topic T")
		bodies := r.put("t", "m", 20, 1)
		r.join("a", "*")
		r.expect("a T", false, bodies...)
	}, "grpc-5.5.0", "grpc-go")
}

// With the setting, every queue counts as old, as if its first message had expired.
func TestGRPCGroupGetsWhatWasSentSinceItsCreation(t *testing.T) {
	eachClient(t, interop.Conf{"initPopOffsetByCheckMsgInMem": "false"}, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		r.put("t", "history", 5, 1)
		r.admin("group create G --orderly")
		bodies := r.put("t", "m", 5, 1)
		r.join("a", "*")
		r.expect("a T", false, bodies...)
	}, "grpc-5.5.0", "grpc-go")
}

func TestMistakenFilterLeavesTheMessages(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		bodies := r.put("eu", "m", 5, 1)
		r.join("mistaken", "'TAGS'='eu'")
		r.awaitClientLog("without quotes")
		r.join("corrected", "TAGS='eu'")
		r.awaitAll("corrected", bodies)
	}, "grpc-5.5.0")
}

func TestAnotherNamespaceTakesNoMessage(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 4")
		r.do("%s prod G T * prod", r.kind)
		r.awaitWork("prod", "t")
		r.do("stop prod")
		interop.Must(r.t, r.broker.Stop(syscall.SIGKILL))
		interop.Must(r.t, r.broker.Start())

		bodies := r.put("t", "m", 20, 4)
		interop.Must(r.t, r.process.WriteLine(r.kind+" test G T * test"))
		const cause = "belongs to the namespace prod"
		if answer := <-r.answers; !strings.Contains(answer, cause) { // only some clients fail to start
			r.awaitClientLog(cause)
		}
		r.do("%s again G T * prod", r.kind)
		r.awaitAll("again", bodies)
	}, "grpc-5.5.0", "grpc-go", "push-5.5.0")
}

func TestMqadminHidesNoQueue(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "queues"}, true).(*interop.Peregrine)
	r := &memberRun{consumerRun: newConsumerRun(t, broker.NameServer()), broker: broker}
	r.admin("topic create T --queues 16")
	r.admin("group create G --topic T")
	r.put("t", "m", 16, 16)
	classPath := interop.Need(t, "mqadmin", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	mqadmin, err := interop.StartMqadmin(classPath, t.TempDir())
	interop.Must(t, err)
	defer mqadmin.Close()
	out, stderr, err := mqadmin.Run("updateTopic", "-n", broker.NameServer(), "-c", "DefaultCluster", "-t", "T")
	if err != nil || !strings.Contains(stderr, "group G has yet to consume") {
		t.Errorf("mqadmin does not name the cause: %s %s %v", out, stderr, err)
	}
	r.expectOutput("group lag G", "total lag: 16")
}
