//go:build full

package pages

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"peregrine/interop"
)

// startBrokerA leaves mq0 as the page about installing does.
func startBrokerA(h *hosts, settings ...string) {
	h.t.Helper()
	lines := strings.Join(append([]string{"brokerName=broker-a", "brokerIP1=mq0"}, settings...), "\n")
	h.sh("mq0", "echo '"+lines+"' >>/etc/peregrine/broker.conf; systemctl start peregrine; peregrine health --wait 60s")
}

// mountFileServer gives all hosts the same directory at path.
func mountFileServer(h *hosts, path string) {
	h.t.Helper()
	shared := h.t.TempDir()
	for _, name := range h.names {
		h.sh(name, fmt.Sprintf("mkdir -p %[2]s; mount --bind %[1]s %[2]s; chmod 755 %[2]s", shared, path))
	}
}

// fillOrders sends 100 orders, of which the group billing consumes 40.
func fillOrders(h *hosts, name string) {
	h.t.Helper()
	h.sh(name, `peregrine topic create orders --queues 1
peregrine group create billing
peregrine produce orders 'order {n}' --count 100
peregrine consume orders --group billing --count 40`)
}

// requireOrdersAsFilled requires what fillOrders has left, and nothing that was done later.
func requireOrdersAsFilled(h *hosts, name string) {
	h.t.Helper()
	h.sh(name, `diff <(peregrine consume orders --raw) <(seq -f 'order %g' 100)
diff <(peregrine consume orders --group billing --raw) <(seq -f 'order %g' 41 100)`)
}

func TestPageInstall(t *testing.T) {
	t.Parallel()
	h := newBareHosts(t, "mq0", "client")
	dir := t.TempDir()
	interop.BuildPackages(t, "0.2.0", dir)
	h.sh("mq0", "cp "+dir+"/*.deb .")
	p := h.page("operate/install.md")
	p.runTo("systemctl enable")
	h.fails("mq0", "peregrine health", "start one with")
	p.finish()
	h.prints("client", fmt.Sprintf("%q consume greetings --raw -n mq0:9876", interop.PeregrineBinary(t)), "hello")
}

func TestPageConfigure(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	startBrokerA(h)
	h.fails("mq0", "peregrine config set peregrine.logFormat=json --yes", "change broker.conf and restart")
	h.page("operate/configure.md").finish()
	h.prints("mq0", "journalctl -u peregrine", `"msg":"started"`)
	h.sh("mq0", "grep -x fileReservedTime=168 /etc/peregrine/broker.conf")
}

func TestPageDurability(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	startBrokerA(h)
	h.prints("mq0", "journalctl -u peregrine", "one blocking sender reaches at most")
	h.page("operate/durability.md").finish()
	h.fails("mq0", "peregrine bench sync --duration 100ms --warmup 0s", "responds without syncing")
	h.sh("mq0", "systemctl restart peregrine")
	h.prints("mq0", "journalctl -u peregrine", "flush=ASYNC_FLUSH")
}

// lockedDownHosts returns admin and a broker on mq0 that has orders from before it was locked down.
func lockedDownHosts(t *testing.T, others ...string) *hosts {
	h := newHosts(t, append([]string{"admin", "mq0"}, others...)...)
	h.sh("admin", "rm -r /etc/peregrine")
	startBrokerA(h)
	h.sh("mq0", "peregrine produce earlier hello")
	h.page("operate/lock-down.md").finish()
	return h
}

func TestPageLockDown(t *testing.T) {
	t.Parallel()
	h := lockedDownHosts(t)
	h.prints("admin", "peregrine consume earlier --raw", "hello")
	h.fails("mq0", "peregrine topic list", "--tls")
	h.fails("mq0", "peregrine topic list --tls-insecure", "--access-key")

	// The broker replaces the file that the link points to, and not the link.
	h.sh("admin", "peregrine config set fileReservedTime=100 --yes")
	h.sh("mq0", "systemctl restart peregrine; test -L /etc/peregrine/broker.conf")
	h.prints("admin", "peregrine config get fileReservedTime", "100")
}

func TestPageUsers(t *testing.T) {
	t.Parallel()
	h := lockedDownHosts(t)
	const asShop = " --access-key shop --secret-key-file shop.password"
	h.fails("admin", "peregrine acl grant shop topic:orders --actions pub", `there is no user "shop"`)
	p := h.page("operate/users.md")
	p.runTo("--status disable")
	h.fails("admin", "peregrine consume orders"+asShop, "permission")
	h.prints("mq0", "journalctl -u peregrine", "audit: permission denied")
	h.sh("admin", "cp shop.password leaked")
	p.finish()
	h.sh("admin", "peregrine produce orders again"+asShop)
	h.fails("admin", "peregrine produce orders again --access-key shop --secret-key-file leaked", "check signature failed")
}

func TestPageCertificates(t *testing.T) {
	t.Parallel()
	h := lockedDownHosts(t)
	h.sh("admin", "cp /etc/peregrine/n0/server.pem old.pem")
	h.fails("mq0", "peregrine security renew /etc/peregrine", "security init")
	h.page("operate/certificates.md").finish()
	h.fails("admin", "cmp old.pem /etc/peregrine/n0/server.pem", "differ")
	h.sh("admin", "peregrine health")
}

func TestPageQuotas(t *testing.T) {
	t.Parallel()
	h := lockedDownHosts(t)
	h.page("operate/quotas.md").finish()
	password := strings.TrimSpace(h.sh("admin", "cat /etc/peregrine/admin-password"))
	h.prints("mq0", "curl -sk -u admin:"+password+" https://127.0.0.1:10920/metrics",
		`peregrine_quota_limit{subject="User:shop",rate="produce_messages"} 20000`)
}

// tieredHosts returns mq0 with orders, which are also in its tier.
func tieredHosts(t *testing.T, others ...string) *hosts {
	h := newHosts(t, append([]string{"mq0"}, others...)...)
	mountFileServer(h, "/mnt/tier")
	startBrokerA(h, "peregrine.tierIntervalMs=500")
	fillOrders(h, "mq0")
	h.page("operate/tier.md").finish()
	return h
}

func TestPageTier(t *testing.T) {
	t.Parallel()
	h := tieredHosts(t)
	h.prints("mq0", "curl -s http://127.0.0.1:10920/metrics | grep ^peregrine_tier_topic_bytes", `topic="orders"`)
	h.prints("mq0", "peregrine topic describe orders", "reserve.time=8760")
}

func TestPageBackup(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "new")
	mountFileServer(h, "/mnt/backup")
	startBrokerA(h)
	fillOrders(h, "mq0")
	p := h.page("operate/backup.md")
	p.runTo("peregrine backup")
	p.run(p.next())
	h.sh("mq0", "peregrine produce orders later; peregrine consume orders --group billing; peregrine topic delete orders --yes")
	restore := interop.FindBlock(t, "operate/backup.md", "peregrine restore").Text
	h.fails("mq0", restore, "is not empty")
	p.finish()
	requireOrdersAsFilled(h, "mq0")

	// A new machine cannot take the old one's name here, so it advertises its own.
	h.sh("new", "cp /mnt/backup/peregrine/{mq0,new}-etc.tar\n"+restore)
	h.sh("new", "echo brokerIP1=new >>/etc/peregrine/broker.conf; systemctl start peregrine; peregrine health --wait 60s")
	requireOrdersAsFilled(h, "new")
}

// withoutBrokerB does what the reader of a page does who has only the first broker name.
func (p *page) withoutBrokerB() {
	lines := regexp.MustCompile(`(?m)^.*broker-b.*\n`)
	p.substitute("--min-brokers 2", "--min-brokers 1")
	for i := range p.left {
		b := &p.left[i]
		b.Text = lines.ReplaceAllString(b.Text, "")
		b.Output = lines.ReplaceAllString(b.Output, "")
		b.Hosts = slices.DeleteFunc(b.Hosts, func(name string) bool { return slices.Contains(secondNodes, name) })
	}
}

func startClusterWithOrders(t *testing.T) *hosts {
	h := newHosts(t, "admin", "mq0", "mq1", "mq2")
	mountFileServer(h, "/mnt/backup")
	h.sh("admin", `rm -r /etc/peregrine
peregrine security init /etc/peregrine --hosts mq0,mq1,mq2 --store /var/lib/peregrine
for i in 0 1 2; do
  echo peregrine.graceMs=0 >>/etc/peregrine/n$i/broker.conf
  scp -r /etc/peregrine/n$i mq$i:/etc/peregrine/
  ssh mq$i "cd /etc/peregrine; chown -R peregrine: n$i; ln -sf n$i/broker.conf broker.conf; systemctl start peregrine"
done
. /etc/peregrine/admin.env
peregrine health --min-in-sync 3 --wait 2m
echo a-long-password-of-shop | peregrine user create shop`)
	fillOrders(h, "admin")
	return h
}

// undoMistake makes a mistake before the page's first backup, and then follows the page with
// --until.
func undoMistake(h *hosts, p *page, host, mistake string) {
	moment := strings.TrimSpace(h.sh(host, "sleep 3; date +%FT%T; sleep 1"))
	h.sh(host, mistake)
	p.substitute("peregrine restore ", "peregrine restore --until "+moment+" ")
	p.finish()
	requireOrdersAsFilled(h, host)
}

func TestPageBackupAfterAMistake(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	mountFileServer(h, "/mnt/backup")
	startBrokerA(h)
	fillOrders(h, "mq0")
	undoMistake(h, h.page("operate/backup.md"), "mq0", "peregrine consume orders --group billing; peregrine topic delete orders --yes")
}

// The base snapshots are older than the setting, which must come back from the log.
func TestPageBackupClusterAfterAMistake(t *testing.T) {
	t.Parallel()
	h := startClusterWithOrders(t)
	h.sh("admin", "peregrine config set fileReservedTime=720 --yes")
	p := h.page("operate/backup-cluster.md")
	p.withoutBrokerB()
	undoMistake(h, p, "admin", "peregrine topic delete orders --yes; peregrine user delete shop --yes")
	h.sh("admin", "peregrine user get shop; peregrine produce orders new")
	h.prints("admin", "peregrine config get fileReservedTime", "720")
}

// TestPageGrowPlain follows this page with two names and without access control.
func TestPageBackupCluster(t *testing.T) {
	t.Parallel()
	h := startClusterWithOrders(t)
	p := h.page("operate/backup-cluster.md")
	p.withoutBrokerB()
	p.runTo("peregrine backup")
	p.run(p.next())
	h.sh("admin", "peregrine produce orders later; peregrine consume orders --group billing; peregrine user delete shop --yes")

	// One machine is replaced, and the others keep their outdated stores.
	p.run(p.next())
	h.sh("mq1", "rm -r /var/lib/peregrine/* /etc/peregrine/*")
	p.finish()
	requireOrdersAsFilled(h, "admin")
	h.sh("admin", "peregrine user get shop; peregrine produce orders new")

	// The restored cluster survives the loss of its master.
	master := strings.TrimSpace(h.sh("admin", "peregrine cluster replicas | sed -n 's/.* \\(mq.\\):10911 *master.*/\\1/p'"))
	h.sh(master, "systemctl kill --signal=KILL peregrine")
	h.prints("admin", "peregrine produce orders newer >/dev/null; peregrine consume orders --raw", "order 100\nnew\nnewer")
}

func TestPageMonitor(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "monitor", "mq0")
	startBrokerA(h)
	h.sh("monitor", `mkdir -p /etc/prometheus
: >/etc/prometheus/prometheus.yml
printf '[Service]\nExecStart=prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/srv/data\n' \
  >/etc/systemd/system/prometheus.service
cd `+interop.InRepository())
	h.page("operate/monitor.md").finish()
	h.prints("monitor", "curl -s http://localhost:9090/api/v1/rules", "PeregrineDown")

	// Every alert that the page explains exists.
	h.sh("monitor", "for alert in $(grep -oE '`(Peregrine|ConsumerGroup)[A-Za-z]+`' docs/operate/monitor.md | tr -d '`'); do\n"+
		"grep -q \"alert: $alert$\" deploy/prometheus/alerts.yml\ndone")
}

func TestPageMonitorLockedDown(t *testing.T) {
	t.Parallel()
	h := lockedDownHosts(t)
	h.sh("mq0", "echo metricsExporterType=PROM >>/etc/peregrine/broker.conf; systemctl restart peregrine")
	h.sh("admin", `peregrine health --wait 60s
echo a-long-password | peregrine user create prometheus
peregrine acl grant prometheus cluster:DefaultCluster --actions get`)
	h.prints("admin", "curl -s --cacert /etc/peregrine/ca.pem -u prometheus:a-long-password https://mq0:5557/metrics",
		"peregrine_disk_used")
}
