//go:build full

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

// runbook follows docs/operate/grow.md under steady traffic.
type runbook struct {
	*lockedDown
	clients *steady
	second  []*replica // of broker-b
}

// This does not run beside other suites, because the clients keep their timeouts of 3 s.
func TestGrowAddAndRetireUnderLoad(t *testing.T) {
	b := &runbook{lockedDown: startLockedDown(t, 1)}
	b.run("config set recallMessageEnable=true transactionCheckInterval=5000 --yes", "")
	createSteadyTopics(func(args ...string) string {
		b.run(strings.Join(args, " "), "")
		return ""
	})
	for _, line := range []string{"group create remoting", "group create remoting-fifo", "group create grpc",
		"user create app --password-file admin-password", "acl grant app 'topic:*' 'group:*' --actions pub,sub"} {
		b.run(line, "")
	}
	// The clients cannot get further endpoints while they run, so they have all from the start.
	b.replicas = b.addNodes("broker-a", 1, b.replicas[0])
	var endpoints []string
	for _, r := range b.replicas {
		endpoints = append(endpoints, address(r.ports.broker+4))
	}
	tls := []string{"-Dtls.enable=true", "-Dtls.test.mode.enable=false", "-Dtls.client.authServer=true",
		"-Dtls.client.trustCertPath=" + b.dir + "/ca.pem"}
	b.clients = startSteady(t, tls, "namesrv="+b.nameServers[0], "endpoint="+strings.Join(endpoints, ";"),
		"user=app", "password="+b.admin.Credentials.SecretKey)

	b.grow()
	b.withoutAFailedSend("add", b.add)
	b.withoutAFailedSend("retire", b.retire)
	b.clients.finish()
	b.run("consume orders", "acknowledged")
	b.run("health --max-disk 100 --min-in-sync 3", "knows 1 broker")
}

// withoutAFailedSend is undisturbed without its limit on deliveries, since consumers find new
// queues only with their next route.
func (b *runbook) withoutAFailedSend(what string, work func()) {
	s := b.clients
	work()
	s.awaitSends()
	s.awaitConsumers()
	reportProblems(b.t, s.report(what).checkSends(s.began, plannedSendMax))
	s.began = s.reported
}

// runningCommand is a command of the administrator that waits for something.
type runningCommand struct {
	*Process
	t   *testing.T
	out testutil.Log
}

func (b *runbook) begin(line string) *runningCommand {
	c := &runningCommand{t: b.t}
	cmd := command(b.dir, "sh", "-c", `. ./admin.env && exec "$0" `+line+" 2>&1", peregrineBinary(b.t))
	var err error
	c.Process, err = StartProcess(line, filepath.Join(b.dir, "command.log"), cmd, func(text []byte) { fmt.Fprintf(&c.out, "%s\n", text) })
	must(b.t, err)
	b.t.Cleanup(func() {
		c.kill()
		b.t.Logf("%s:\n%s", line, c.out.String())
	})
	return c
}

func (c *runningCommand) says(text string) *runningCommand {
	c.t.Helper()
	await(c.t, text, func() error { return unless(c.out.Count(text) > 0, "the command has not said so") })
	return c
}

func (c *runningCommand) succeeds() {
	c.t.Helper()
	must(c.t, c.Wait(replicaWait))
	must(c.t, unless(c.ExitCode() == 0, "exit code %d", c.ExitCode()))
}

func (b *runbook) restart(r *replica, args ...string) {
	must(b.t, r.process.Stop(syscall.SIGTERM, replicaWait))
	r.process, _ = launch(b.t, r.dir, nil, args...)
}

func (b *runbook) grow() {
	lone := b.replicas[0]
	var c *runningCommand
	b.withoutAFailedSend("new nodes", func() {
		c = b.begin(growCommand)
		for _, r := range b.replicas[1:] {
			c.says("start " + r.addr())
			b.launch(r)
		}
		c.says("restart " + lone.addr() + " now")
	})
	// A client that asks for its route during the restart keeps the answer for 30 s.
	b.clients.interrupted("restart", 40*time.Second, func() {
		b.restart(lone, "-c", "replica.conf", "minInSyncReplicas=1")
		c.kill()
		b.replicas[2].kill()
		c = b.begin(growCommand).says("start " + b.replicas[2].addr())
		b.launch(b.replicas[2])
	})
	b.withoutAFailedSend("two copies", func() {
		c.says("without minInSyncReplicas=1")
		must(b.t, os.Rename(lone.dir+"/replica.conf", lone.dir+"/broker.conf"))
		b.restart(lone, "-c", "broker.conf")
		c.succeeds()
	})
}

func (b *runbook) add() {
	const add = "cluster add broker-b --topic plain --topic transaction --topic timer"
	b.second = b.addNodes("broker-b", 3)
	b.begin(add).says("not registered").kill()
	for _, r := range b.second {
		b.launch(r)
	}
	b.run("health -b broker-b --max-disk 100 --min-in-sync 3", "")
	master := b.secondMaster()
	master.kill()
	b.begin(add).says("2 of 3 replicas in sync").kill()
	b.launch(master)
	b.begin(add).succeeds()

	b.run("cluster add broker-b --all-topics; test $? = 1", "would break the order of topic fifo")
	b.withDrainedFIFO(func() { b.run("cluster add broker-b --all-topics", "spread topic fifo") })
	b.clients.await("messages of every producer on broker-b", func(h steadyHistory) (found problems) {
		producers := map[string]bool{}
		for _, e := range where(h, func(e Event) bool { return e.Name == "broker-b" }) {
			producers[filepath.Dir(e.ID)] = true
		}
		if len(producers) < steadyProducers {
			found.addf("only %v", producers)
		}
		return found
	})
}

// withDrainedFIFO is the procedure for an ordered topic.
func (b *runbook) withDrainedFIFO(change func()) {
	before := len(named(b.clients.history(), "paused"))
	must(b.t, b.clients.process.WriteLine("pause"))
	await(b.t, "the FIFO producers", func() error { return unless(len(named(b.clients.history(), "paused")) > before, "still sending") })
	b.run("topic update fifo --perm r", "")
	change()
	b.run("topic update fifo --perm rw", "")
	time.Sleep(35 * time.Second) // the producers are not restarted, so their routes must expire
	must(b.t, b.clients.process.WriteLine("resume"))
}

func (b *runbook) secondMaster() *replica {
	i := -1
	await(b.t, "the master of broker-b", func() error {
		i = slices.IndexFunc(b.second, func(r *replica) bool {
			var info wire.HARuntimeInfo
			response, err := r.call(wire.RequestGetBrokerHAStatus, nil, "")
			return err == nil && wire.DecodeBody(response.Body, &info) == nil && info.Master
		})
		return unless(i >= 0, "there is none")
	})
	return b.second[i]
}

func (b *runbook) retire() {
	const retire = "cluster retire broker-b --yes"
	b.run("cluster retire broker-a --yes; test $? = 1", "also runs controller")
	b.run(retire+"; test $? = 1", "would break the order of topic fifo")
	b.run("produce orders unread -b broker-b", "")

	// A slave misses the start of the retirement, and is the master at its end.
	master := b.secondMaster()
	slave := b.second[(slices.Index(b.second, master)+1)%3]
	slave.kill()
	b.withDrainedFIFO(func() {
		b.run(retire+" --dry-run", "timers")
		b.begin(retire).says("unread or pending").kill()
	})
	b.launch(slave)
	b.run("health --max-disk 100 --min-in-sync 3", "")
	c := b.begin(retire).says("orders")
	master.kill()
	b.launch(master)
	b.run(fmt.Sprint("controller elect broker-b ", slave.id(), " --yes -a ", b.controllers[0]), "")
	b.run("consume orders -g billing -b broker-b", "unread")

	c.says("stop the nodes of broker-b now")
	for _, r := range b.second {
		r.signal(syscall.SIGTERM)
	}
	c.succeeds()
	b.run("controller status -a "+b.controllers[0]+" > status && ! grep broker-b status", "")
	b.begin(retire + " --stopped").succeeds()
}
