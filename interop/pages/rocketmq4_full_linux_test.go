//go:build full

package pages

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

const (
	rocketMQ4 = "4.9.4"
	// plainACL takes the addresses of the brokers.
	plainACL = `globalWhiteRemoteAddresses: [%s]
accounts:
  - {accessKey: application, secretKey: a-long-password, defaultTopicPerm: PUB|SUB, defaultGroupPerm: PUB|SUB}
  - {accessKey: operator, secretKey: another-password, admin: true, defaultTopicPerm: PUB|SUB, defaultGroupPerm: PUB|SUB}
`
)

// rocketMQ4Hosts starts the example of the page. The host app is not in the white list.
func rocketMQ4Hosts(t *testing.T) *hosts {
	h := newHosts(t, "mq0", "mq1", "mq2", "mq3", "app")
	brokers := h.names[:4]
	var addresses []string
	for _, name := range brokers {
		addresses = append(addresses, h.machines[name].IP)
	}
	interop.Must(t, interop.WriteLogbackFiles(h.dir))
	accounts := fmt.Appendf(nil, plainACL, strings.Join(addresses, ", "))
	interop.Must(t, os.WriteFile(filepath.Join(h.dir, "conf", "plain_acl.yml"), accounts, 0o644))
	roles := []string{"brokerRole=SYNC_MASTER", "brokerRole=SLAVE brokerId=1"}
	for i, name := range brokers {
		h.installApache(name, rocketMQ4, fmt.Sprintf("brokerName=broker-%c", 'a'+i/2), roles[i%2], "aclEnable=true",
			"namesrvAddr=mq0:9876;mq2:9876")
		h.sh(name, "cp /run/hosts/conf/* /opt/rocketmq/conf/")
	}
	for _, name := range []string{"mq0", "mq2"} {
		h.sh(name, "systemctl start rocketmq-namesrv")
		h.prints(name, "journalctl -u rocketmq-namesrv", "boot success")
	}
	for _, name := range brokers {
		h.sh(name, "systemctl start rocketmq-broker")
	}
	h.sh("app", "export NAMESRV_ADDR='mq0:9876;mq2:9876' PEREGRINE_ACCESS_KEY=operator PEREGRINE_SECRET_KEY=another-password")
	h.awaitFourBrokers()
	return h
}

func (h *hosts) awaitFourBrokers() {
	h.t.Helper()
	h.prints("app", "peregrine health >report || { cat report; false; }; grep -c '^ok  *replica' report", "4\n")
}

// startOldClient runs plain, ordered and transactional traffic with the Java client of RocketMQ 4.
func (h *hosts) startOldClient() *interop.Steady {
	// The ordered topic has one broker name, so that its keys never move to other queues.
	h.sh("app", "peregrine topic create plain -q 2; peregrine topic create transaction -q 2; peregrine topic create fifo -q 2 -b broker-b")
	h.prints("app", "peregrine health --topic plain --topic transaction --topic fifo", "4 queues")
	source := filepath.Join(interop.Tools.Root, "java", "Steady.java")
	interop.Must(h.t, interop.RunProgram(h.dir, "javac", "-d", ".", "-cp", interop.SteadyClassPath(h.t, interop.ApacheVersion), source))
	java := fmt.Sprintf(`exec java %s -cp %s:%s Steady namesrv="$NAMESRV_ADDR" remotingTimers=false `+
		"user=application password=a-long-password 2>/var/log/client.journal",
		strings.Join(interop.ShortLivedJVM("256m"), " "), h.dir, interop.SteadyClassPath(h.t, rocketMQ4))
	const producers = 3
	return interop.RunSteadyClients(h.t, h.shell("app", java, false), []string{"remoting"}, producers, nil)
}

// runInTurn runs the next block on one of its hosts after the other, and calls done for each.
func (p *page) runInTurn(done func(host string)) {
	b := p.next()
	for _, name := range b.Hosts {
		p.sh(name, b.Text)
		p.awaitFourBrokers()
		done(name)
	}
}

// The test is not parallel, because it has seven JVMs of its own.
func TestPageRocketMQ4(t *testing.T) {
	h := rocketMQ4Hosts(t)
	client := h.startOldClient()
	awaitTraffic := func(step string) {
		client.AwaitSends()
		client.AwaitConsumers()
		client.Report(step)
		client.Began = client.Reported
	}

	p := h.page("migrate/rocketmq-4.md")
	p.substitute("SECRET", strings.Repeat("5e", 32))
	p.runTo("slaveReadEnable")
	h.prints("mq1", "peregrine doctor -c broker.conf", "transactionCheckInterval=60000")
	p.runTo("disable --now")
	p.runInTurn(func(host string) {
		awaitTraffic("replacing " + host)
		if host == "mq0" {
			h.useCommandsInMixedCluster()
		}
	})
	p.runTo("message transactions")

	h.restartMachine("mq0")
	awaitTraffic("restarting a machine")
	h.killSlave(client)
	awaitTraffic("killing a slave")
	h.killMaster(client)
	awaitTraffic("killing a master")
	client.Finish()

	p.runTo("disable --now")
	const countCommitted = "peregrine consume transaction --raw | wc -l"
	committed := h.sh("app", countCommitted)
	for _, master := range []string{"mq0", "mq2"} { // so that Apache soon repeats what it takes for open
		h.sh(master, "echo transactionCheckInterval=1000 >>/opt/rocketmq/conf/broker.conf")
	}
	p.runInTurn(func(host string) {
		if host == "mq1" {
			h.forgetToListTheSlave()
		}
		for _, broker := range []string{"broker-a", "broker-b"} {
			body := broker + "-after-" + host
			h.prints("app", "peregrine produce plain "+body+" -b "+broker, broker)
			awaitDelivery(client, body)
		}
	})
	testutil.Equal(t, "committed messages after going back", h.sh("app", countCommitted), committed)
}

func awaitDelivery(client *interop.Steady, body string) {
	client.T.Helper()
	interop.Await(client.T, "the message "+body, func() error {
		_, arrived := client.History().FirstDeliveries("remoting")[body]
		return interop.Unless(arrived, "the consumer has not got it")
	})
}

// restartMachine starts peregrine before the name server, because a JVM is slower after a reboot.
func (h *hosts) restartMachine(name string) {
	h.sh(name, "systemctl stop peregrine rocketmq-namesrv; systemctl start peregrine rocketmq-namesrv")
	h.awaitFourBrokers()
	h.sh(name, "systemctl is-active rocketmq-namesrv")
}

func (h *hosts) killSlave(client *interop.Steady) {
	from := time.Now()
	h.crashNode("mq1")
	interop.Await(h.t, "SLAVE_NOT_AVAILABLE", func() error {
		hasStatus := func(e interop.Event) bool { return strings.Contains(e.Error, "sendStatus=SLAVE_NOT_AVAILABLE") }
		return interop.Unless(slices.ContainsFunc(client.History().Sends(from), hasStatus), "no send has got that status")
	})
	h.sh("mq1", "systemctl start peregrine")
	h.awaitFourBrokers()
}

// killMaster leaves a message that the consumer can get only from the slave. The first message
// answers the pull that the frozen consumer has left waiting.
func (h *hosts) killMaster(client *interop.Steady) {
	interop.FreezeProcess(h.t, client.Process.Pid())
	h.sh("app", "for body in first waiting; do peregrine produce plain $body -b broker-a -q 0; done")
	h.crashNode("mq0")
	interop.Must(h.t, syscall.Kill(client.Process.Pid(), syscall.SIGCONT))
	awaitDelivery(client, "waiting")
	h.fails("app", "peregrine health", "no master")
	h.sh("mq0", "systemctl start peregrine")
	h.awaitFourBrokers()
}

// useCommandsInMixedCluster runs while broker-a is peregrine and broker-b is RocketMQ 4.
func (h *hosts) useCommandsInMixedCluster() {
	const tooOld = "RocketMQ 4, which is too old"
	for _, c := range []struct{ command, want string }{
		{"cluster replicas", "not reported by RocketMQ 4"},
		{"topic create orders -q 1 --type NORMAL", tooOld},
		{"topic describe orders", "broker-b"},
		{"topic update orders -q 2", "on broker-a, broker-b"},
		{"produce orders first second -b broker-b --key k", "broker-b"},
		{"message key orders k", "second"},
		{"message id orders $(peregrine consume orders --count 1 --template '{{.id}}')", "first"},
		{"group create billing --topic orders", "on broker-a, broker-b"},
		{"group lag billing", "total lag: 2\n"},
		{"consume orders --group billing", "second"},
		{"group seek billing orders --to beginning --yes", "repeat 2"},
		{"group members remoting", "JAVA"},
		{"dlq list billing", "no pending"},
		{"config get brokerRole", "broker-b"},
		{"cluster export -b broker-b >all.yaml; peregrine apply -f all.yaml -b broker-b --yes", ""},
		{"group update billing --orderly", tooOld},
		{"support-bundle", "wrote"},
	} {
		// Repeat a command only while routes and indexes catch up, and report every failure.
		err := interop.Retry(30*time.Second, func() error {
			out, err := h.try("app", "peregrine "+c.command)
			return cmp.Or(err, interop.Unless(strings.Contains(out, c.want), "%s printed %q, want %q", c.command, out, c.want))
		})
		if err != nil {
			h.t.Error(err)
		}
	}
	h.fails("app", "peregrine cluster migrate --dry-run", "needs RocketMQ 5")
	h.fails("app", "peregrine health --min-in-sync 2", "runs RocketMQ 4")
	h.fails("app", "peregrine message transactions", tooOld)
	h.fails("app", "peregrine produce orders late --delay 1h -b broker-b", "too old for timers")
	h.sh("app", "peregrine group delete billing --yes; peregrine topic delete orders --yes")
}

// forgetToListTheSlave runs while the master on mq0 is peregrine, and its slave is RocketMQ 4.
func (h *hosts) forgetToListTheSlave() {
	h.sh("mq0", "sed -i s/=mq0,mq1,/=mq0,/ broker.conf; systemctl restart peregrine")
	h.prints("app", "! peregrine health", "peregrine.apachePeers")
	h.prints("mq0", "journalctl -u peregrine | grep -F "+h.machines["mq1"].IP, "peregrine.apachePeers")
	h.sh("mq0", "sed -i s/=mq0,/=mq0,mq1,/ broker.conf; systemctl restart peregrine")
	h.awaitFourBrokers()
}
