//go:build full

package pages

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/interop"
)

// apacheInstallation is the example of the pages in docs/migrate. The limits of its flow control
// are raised, because a busy machine would reach them.
const apacheInstallation = `useradd --system --home-dir /srv/rocketmq rocketmq
mkdir -p /opt/rocketmq/bin /opt/rocketmq/conf /opt/rocketmq/lib /srv/rocketmq
cp ${jars//:/ } /opt/rocketmq/lib/
cat >/opt/rocketmq/bin/run <<'END'
#!/bin/sh
exec java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Drocketmq.home.dir=/opt/rocketmq -Djava.io.tmpdir=/srv/rocketmq \
	--add-opens=java.base/java.nio=ALL-UNNAMED --add-opens=java.base/sun.nio.ch=ALL-UNNAMED \
	--add-opens=java.base/jdk.internal.ref=ALL-UNNAMED -cp '/opt/rocketmq/lib/*' "$@"
END
chmod +x /opt/rocketmq/bin/run
unit() { printf '[Service]\nUser=rocketmq\nExecStart=/opt/rocketmq/bin/run %s\n' "$2" >"/etc/systemd/system/$1.service"; }
unit rocketmq-namesrv org.apache.rocketmq.namesrv.NamesrvStartup
unit rocketmq-broker 'org.apache.rocketmq.broker.BrokerStartup -c /opt/rocketmq/conf/broker.conf'
printf '%s\n' brokerName=broker-a brokerId=0 brokerRole=ASYNC_MASTER namesrvAddr=mq0:9876 mappedFileSizeCommitLog=16777216 \
	waitTimeMillsInSendQueue=20000 waitTimeMillsInPullQueue=20000 osPageCacheBusyTimeOutMills=20000 \
	$settings >/opt/rocketmq/conf/broker.conf
chown -R rocketmq: /opt/rocketmq/conf /srv/rocketmq`

// installApache installs a release of Apache RocketMQ, whose broker gets further settings.
func (h *hosts) installApache(name, version string, settings ...string) {
	jars := interop.Need(h.t, "pages", func() (string, error) { return interop.Tools.ServerClassPath(version) })
	h.sh(name, fmt.Sprintf("jars=%q settings=%q\n%s", jars, strings.Join(settings, " "), apacheInstallation))
}

// startApache starts a broker with further settings. On mq0 it also starts the name server.
func (h *hosts) startApache(name string, settings ...string) {
	h.installApache(name, interop.ApacheVersion, settings...)
	if name == "mq0" {
		h.sh(name, "systemctl start rocketmq-namesrv")
		h.prints(name, "journalctl -u rocketmq-namesrv", "boot success")
	}
	h.sh(name, "systemctl start rocketmq-broker")
}

// fillApache leaves the group billing with two of three messages to consume. Unlike fillOrders, it
// waits for Apache RocketMQ's routes and queues.
func (h *hosts) fillApache() {
	h.prints("mq0", "peregrine cluster --timeout 30s", "broker-a")
	h.prints("mq0", "peregrine topic create orders -q 1 --timeout 30s", "created")
	h.prints("mq0", "peregrine topic describe orders", "orders")
	h.sh("mq0", "peregrine group create billing --timeout 30s; peregrine produce orders first second third --timeout 30s")
	h.prints("mq0", "peregrine consume orders --raw", "third")
	h.sh("mq0", "peregrine consume orders --group billing --count 1")
	h.prints("mq0", "peregrine group lag billing", "total lag: 2\n")
}

// expectOrders requires what fillApache has left, and that the broker takes a further message.
func (h *hosts) expectOrders() {
	h.t.Helper()
	h.prints("mq0", "peregrine group lag billing", "total lag: 2\n")
	h.sh("mq0", "peregrine produce orders fourth --timeout 30s")
	h.prints("mq0", "peregrine consume orders --raw", "first\nsecond\nthird\nfourth\n")
}

func TestPageReplaceABroker(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.startApache("mq0")
	h.fillApache()

	p := h.page("migrate/replace-a-broker.md")
	p.runTo("disable --now")
	h.fails("mq0", "peregrine serve -c /etc/peregrine/broker.conf", "stop")
	p.runTo("chown")
	h.fails("mq0", "sudo -u peregrine peregrine serve -c /etc/peregrine/broker.conf", "chown")
	p.finish()
	h.fails("mq0", "systemctl is-active rocketmq-broker", "inactive")
	retireApacheNameServer(h)
	h.expectOrders()
}

// The store has all that needs a step: queues in Pebble, and timers that only peregrine has seen.
func TestPageGoBack(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.startApache("mq0")
	h.fillApache()
	p := h.page("migrate/replace-a-broker.md")
	p.runTo("enable --now")
	h.sh("mq0", "echo storeType=defaultRocksDB >>/etc/peregrine/broker.conf")
	p.finish()
	h.sh("mq0", "peregrine produce reminders delivered -q 0 --delay 1s")
	h.prints("mq0", "peregrine consume reminders --raw", "delivered")

	p = h.page("migrate/go-back.md")
	p.runTo("disable --now")
	h.sh("mq0", "peregrine produce reminders pending -q 0 --delay 10s")
	p.finish()
	h.fails("mq0", "systemctl is-active peregrine", "inactive")
	h.expectOrders()
	h.prints("mq0", "peregrine consume reminders --raw", "pending")
	if got := h.sh("mq0", "peregrine consume reminders --raw"); got != "delivered\npending\n" {
		t.Errorf("the timer messages are %q", got)
	}
}

func TestPageLiveCluster(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "mq1")
	h.startApache("mq0", "brokerIP1="+h.machines["mq0"].IP)
	h.fillApache()

	migration := "peregrine cluster migrate -n mq0:9876 --broker broker-a --yes"
	early := h.background("mq1", migration).Says("action: start peregrine")
	early.Kill()

	p := h.page("migrate/live-cluster.md")
	switchOver := p.begin(migration).Says("action: stop the master")
	p.runTo("systemctl restart")
	switchOver.Says("action: restart")
	p.runTo("--dry-run")
	switchOver.Says("done").Succeeds()
	p.finish()
	h.prints("mq0", "peregrine cluster", h.machines["mq1"].IP)
	h.expectOrders()
}

func TestPageRocksDB(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.startApache("mq0", "storeType=defaultRocksDB")
	h.fillApache()

	p := h.page("migrate/rocksdb.md")
	p.runTo("doctor")
	general := h.page("migrate/replace-a-broker.md")
	general.runTo("enable --now")
	general.left = nil // the page asks only for the steps before the start
	p.finish()
	h.sh("mq0", "test -d /srv/rocketmq/store/taken-over")
	h.expectOrders()
}

func TestPageDLedger(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "mq1", "mq2")
	for i, name := range h.names {
		h.startApache(name, "enableDLegerCommitLog=true", "dLegerGroup=broker-a", fmt.Sprint("dLegerSelfId=n", i),
			"dLegerPeers=n0-mq0:40911;n1-mq1:40911;n2-mq2:40911", "preferredLeaderId=n0")
	}
	h.prints("mq0", "peregrine cluster --template '{{.id}}' | wc -l", "3")
	h.prints("mq0", "peregrine cluster | tr -s ' '", "broker-a 0 "+h.machines["mq0"].IP+":")
	h.fillApache()

	h.page("migrate/dledger.md").finish()
	h.expectOrders()
}
