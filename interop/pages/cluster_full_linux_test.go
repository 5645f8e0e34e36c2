//go:build full

package pages

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"

	"peregrine/interop"
)

var (
	firstNodes  = []string{"mq0", "mq1", "mq2"}
	secondNodes = []string{"mq3", "mq4", "mq5"}
	westNodes   = []string{"west0", "west1", "west2"}
)

// hostsWithAdmin returns hosts of which the first, admin, has only the binary.
func hostsWithAdmin(t *testing.T, nodes ...string) *hosts {
	h := newHosts(t, append([]string{"admin"}, nodes...)...)
	h.sh("admin", "rm -r /etc/peregrine")
	return h
}

// threeNodeHosts returns the cluster of docs/operate/three-nodes.md, which has the message "hello"
// in orders.
func threeNodeHosts(t *testing.T, others ...string) *hosts {
	h := hostsWithAdmin(t, slices.Concat(firstNodes, others)...)
	startLockedDown(h.page("operate/three-nodes.md"))
	return h
}

// startLockedDown follows the first of the two ways of docs/operate/three-nodes.md.
func startLockedDown(p *page) {
	p.runTo("peregrine.hosts")
	p.left = nil
}

// skipTo leaves out the blocks before the next one that contains text, for a page with two ways.
func (p *page) skipTo(text string) {
	p.t.Helper()
	for !strings.Contains(p.peek().Text, text) {
		p.next()
	}
}

// substitute does what a reader does with a name or an address of the example.
func (p *page) substitute(example, own string) {
	for i := range p.left {
		b := &p.left[i]
		b.Text = strings.ReplaceAll(b.Text, example, own)
		b.Output = strings.ReplaceAll(b.Output, example, own)
		if slices.Equal(b.Hosts, []string{example}) {
			b.Hosts = []string{own}
		}
	}
}

// crashNode ends a node without a handover.
func (h *hosts) crashNode(name string) {
	h.sh(name, "systemctl kill --signal=KILL peregrine; while systemctl is-active peregrine; do sleep 0.05; done")
}

// masterHost returns the host of the master of broker-a.
func (h *hosts) masterHost() string {
	out := h.sh(h.names[0], `peregrine cluster replicas -b broker-a | awk '$4 == "master" { print $3 }'`)
	host, _, _ := strings.Cut(out, ":")
	for name, m := range h.machines {
		if m.IP == host {
			return name
		}
	}
	return host
}

// requireOrdersOnANewMaster checks what fillOrders has left, on a master other than the lone
// broker.
func (h *hosts) requireOrdersOnANewMaster() {
	if h.masterHost() == "mq0" {
		h.t.Fatal("the lone broker has not handed over")
	}
	requireOrdersAsFilled(h, h.names[0])
}

func TestPageThreeNodes(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t)
	h.crashNode(h.masterHost())
	h.prints("admin", "peregrine produce orders later", "broker-a")
	h.prints("admin", "peregrine consume orders", "hello")
}

// followGrowth takes each step when the command asks for it.
func followGrowth(p *page) {
	c := p.begin("cluster grow")
	p.run(p.next())
	p.skipTo("echo minInSyncReplicas=1")
	c.Says(":10911 now, with")
	p.run(p.next())
	c.Says("all replicas have the log")
	p.run(p.next())
	c.Says("broker-a has three replicas in sync").Succeeds()
	p.finish()
}

func TestPageGrow(t *testing.T) {
	t.Parallel()
	h := hostsWithAdmin(t, firstNodes...)
	h.sh("mq0", `printf '%s\n' brokerName=broker-a brokerIP1=mq0 fileReservedTime=100 >>/etc/peregrine/broker.conf
		systemctl start peregrine`)
	h.page("operate/lock-down.md").finish()
	fillOrders(h, h.names[0])
	followGrowth(h.page("operate/grow.md"))
	h.requireOrdersOnANewMaster()
}

// startApacheNameServer runs one as a service, as after a migration.
func (h *hosts) startApacheNameServer(name string) {
	jars := interop.Need(h.t, "pages", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	h.sh(name, fmt.Sprintf("jars=%q\n%s\nsystemctl start rocketmq-namesrv", jars, apacheInstallation))
	h.prints(name, "journalctl -u rocketmq-namesrv", "boot success")
}

// grownPlainHosts returns a migrated broker that has grown to three nodes. Apache's name server
// still runs on mq0, whose store is not where those of the others are.
func grownPlainHosts(t *testing.T, others ...string) *hosts {
	h := newHosts(t, slices.Concat(firstNodes, others)...)
	h.startApacheNameServer("mq0")
	h.sh("mq0", `install -d -o peregrine /srv/rocketmq/store
		printf '%s\n' 'brokerClusterName = DefaultCluster' 'brokerName = broker-a' 'brokerId = 0' 'fileReservedTime = 48' \
			'brokerRole = ASYNC_MASTER' namesrvAddr=mq0:9876 storePathRootDir=/srv/rocketmq/store >/etc/peregrine/broker.conf
		printf 'peregrine.%s=off\n' namesrvListen grpcListen http >>/etc/peregrine/broker.conf
		systemctl start peregrine
		peregrine health --wait 1m`)
	fillOrders(h, h.names[0])
	p := h.page("operate/grow.md")
	p.skipTo("peregrine.hosts")
	p.substitute("10.0.0.1", h.machines["mq0"].IP)
	followGrowth(p)
	h.requireOrdersOnANewMaster()
	return h
}

func addPlainBrokerB(h *hosts) {
	p := h.page("operate/add-broker.md")
	p.skipTo("brokerName=broker-b")
	p.finish()
}

// This goes on to the pages that such a cluster needs later, since their own tests lock it down.
func TestPageGrowPlain(t *testing.T) {
	t.Parallel()
	h := grownPlainHosts(t, secondNodes...)
	addPlainBrokerB(h)
	restoreTwoNames(h)
	followUpgrade(h, map[string]string{"mq0": h.machines["mq0"].IP})
	followRetirement(h)
}

// restoreTwoNames requires that each name gets its own messages back, and no later ones.
func restoreTwoNames(h *hosts) {
	mountFileServer(h, "/mnt/backup")
	h.sh("mq0", "peregrine produce orders saved -b broker-b")
	p := h.page("operate/backup-cluster.md")
	p.runTo("peregrine backup")
	p.run(p.next())
	h.sh("mq0", "peregrine produce orders later -b broker-a; peregrine produce orders later -b broker-b")
	restoreOneName(h)
	h.sh("mq0", "peregrine produce orders later -b broker-b")
	p.finish()
	h.sh("mq0", `diff <(peregrine consume orders --raw -b broker-a) <(seq -f 'order %g' 100)
diff <(peregrine consume orders --raw -b broker-b) <(echo saved)`)
}

// restoreOneName follows the page's last section. Only broker-b may lose its later messages, and it
// must get a group that was created after the backup.
func restoreOneName(h *hosts) {
	h.sh("mq0", "peregrine topic create newer; peregrine group create newer")
	for _, name := range secondNodes {
		h.sh(name, "systemctl stop peregrine; rm -r /var/lib/peregrine/store")
	}
	h.prints("mq0", "peregrine cluster retire broker-b --stopped --yes", "broker-b")

	p := h.page("operate/backup-cluster.md")
	p.skipTo("peregrine restore")
	for range 2 { // the steps that restore and start the nodes
		b := p.next()
		b.Hosts = secondNodes
		p.run(b)
	}
	h.sh("mq0", `peregrine health --min-brokers 2 --min-in-sync 3 --wait 1m
diff <(peregrine consume orders --raw -b broker-a) <(seq -f 'order %g' 100; echo later)
diff <(peregrine consume orders --raw -b broker-b) <(echo saved)
peregrine produce newer m; peregrine group describe newer -b broker-b`)
	p.left = nil // the page's check expects the lag of a whole restore
}

// retireApacheNameServer follows the last steps of the page about name servers.
func retireApacheNameServer(h *hosts) {
	p := h.page("operate/name-servers.md")
	p.skipTo("--follow-symlinks")
	p.finish()
	h.fails("mq0", "systemctl is-active rocketmq-namesrv", "inactive")
}

// openLockDown returns the page for a cluster from grownPlainHosts.
func openLockDown(h *hosts) *page {
	h.sh("admin", "rm -r /etc/peregrine")
	p := h.page("operate/lock-down-cluster.md")
	p.substitute("10.0.0.1", h.machines["mq0"].IP)
	return p
}

// finishLockDown also runs a client that has got TLS and its password ahead, as the page allows.
func finishLockDown(p *page) {
	const send = "PEREGRINE_SECRET_KEY=a-long-password peregrine produce orders %s --tls-insecure --access-key shop"
	p.runTo("systemctl stop")
	p.sh("mq0", fmt.Sprintf(send, "ahead"))
	p.finish()
	p.fails("mq0", "peregrine topic list", "--tls")
	p.fails("mq0", fmt.Sprintf(send, "refused"), "check signature failed")
	p.sh("admin", "echo a-long-password | peregrine user create shop; peregrine acl grant shop topic:orders --actions pub")
	p.prints("mq0", fmt.Sprintf(send, "locked"), "broker-")
	p.prints("admin", "peregrine consume orders -g billing --raw | sort", "ahead\nlocked\n")
}

func TestPageLockDownCluster(t *testing.T) {
	t.Parallel()
	h := grownPlainHosts(t, "admin")
	p := openLockDown(h)
	p.runTo("scp")
	h.sh("admin", "sed -i 's/mq0:9876;//' /etc/peregrine/admin.env")
	finishLockDown(p)
	h.prints("admin", `cd /etc/peregrine
		for i in 0 1 2; do scp mq$i:/etc/peregrine/n$i/broker.conf n$i/; done
		peregrine security add /etc/peregrine --hosts mq3,mq4,mq5 --broker-name broker-b
		cat n3/broker.conf`, "controllerAddr=mq0:9878;mq1:9878;mq2:9878")

	// Apache's name server learns of a new master, so the nodes still register there.
	const printMaster = `peregrine cluster replicas | awk '$4 == "master" { print $3 }'`
	old := strings.TrimSpace(h.sh("admin", printMaster))
	h.sh("admin", "peregrine cluster drain "+old+" --yes")
	master := strings.TrimSpace(h.sh("admin", printMaster))
	if master == old || master == "" {
		t.Fatalf("%s has not handed over", old)
	}
	h.prints("admin", "PEREGRINE_TLS_CA= peregrine cluster -n mq0:9876 --tls-insecure | tr -s ' '", "broker-a 0 "+master)
}

func TestPageLockDownTwoNames(t *testing.T) {
	t.Parallel()
	h := grownPlainHosts(t, append([]string{"admin"}, secondNodes...)...)
	addPlainBrokerB(h)
	retireApacheNameServer(h)
	p := openLockDown(h)
	p.skipTo("security init")
	p.run(p.next())
	h.sh("admin", `peregrine security add /etc/peregrine --hosts mq3,mq4,mq5 --broker-name broker-b
		for i in 3 4 5; do scp -r /etc/peregrine/n$i mq$i:/etc/peregrine/; done`)
	for i, b := range p.left {
		if slices.Equal(b.Hosts, firstNodes) {
			p.left[i].Hosts = slices.Concat(firstNodes, secondNodes)
		}
	}
	p.substitute("--min-in-sync", "--min-brokers 2 --min-in-sync")
	finishLockDown(p)
	h.sh("admin", "peregrine health --wait 1m --min-brokers 2 --min-in-sync 3")
}

// addBrokerB follows the way for a locked-down cluster.
func addBrokerB(h *hosts) {
	p := h.page("operate/add-broker.md")
	p.runTo("brokerName=broker-b")
	p.skipTo("cluster add")
	p.finish()
}

func TestPageAddBroker(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t, secondNodes...)
	h.fails("admin", "peregrine cluster add broker-b --topic orders --wait 0s", "not registered; start all its replicas")
	addBrokerB(h)
	h.sh("admin", "peregrine produce orders spread -b broker-b")
	h.prints("admin", "peregrine consume orders -g billing -b broker-b", "spread")
}

func followRetirement(h *hosts) {
	first := h.names[0]
	h.sh(first, "peregrine consume orders -g billing; peregrine produce orders last -b broker-b")
	p := h.page("operate/retire-broker.md")
	c := p.begin("--yes")
	c.Says("unread or pending")
	h.prints(first, "peregrine consume orders -g billing", "last")
	c.Says("stop the nodes of broker-b now")
	p.run(p.next())
	c.Says("broker-b is removed").Succeeds()
	p.finish()
	if out := h.sh(first, "peregrine topic describe orders"); strings.Contains(out, "broker-b") {
		h.t.Errorf("the topic is still on the retired name:\n%s", out)
	}
}

func TestPageRetireBroker(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t, secondNodes...)
	addBrokerB(h)
	h.fails("admin", "peregrine cluster retire broker-a --yes", "move the controllers")
	h.fails("admin", "peregrine cluster retire broker-b --stopped --yes", "leave out --stopped")
	followRetirement(h)
}

func TestPageOrderedTopics(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.sh("mq0", `echo brokerName=broker-a >>/etc/peregrine/broker.conf
		systemctl start peregrine
		peregrine topic create payments --type FIFO
		peregrine produce payments first second --sharding-key a
		peregrine consume payments -g billing --count 1`)
	const change = "peregrine topic update payments --queues 16"
	h.fails("mq0", change, "would break the order")
	p := h.page("operate/ordered-topics.md")
	p.runTo(change)
	h.fails("mq0", change, "billing")
	h.prints("mq0", "peregrine consume payments -g billing", "second")
	p.finish()
	h.sh("mq0", "peregrine produce payments third --queue 15")
}

// buildPackage stands in for a release, which takes minutes to build.
const buildPackage = `cd
mkdir -p package/DEBIAN package/usr/bin
cp /usr/bin/peregrine package/usr/bin/
printf '%s\n' 'Package: peregrine' 'Version: 9' 'Architecture: all' 'Maintainer: none' 'Description: none' >package/DEBIAN/control
dpkg-deb -Znone --build package peregrine_9_all.deb`

// followUpgrade takes the hosts that nodes advertise instead of their names.
func followUpgrade(h *hosts, addresses map[string]string) {
	master := h.masterHost()
	slaves := slices.DeleteFunc(slices.Clone(firstNodes), func(name string) bool { return name == master })
	for _, name := range append(slaves, master) {
		h.sh(name, buildPackage)
		p := h.page("operate/upgrade.md")
		p.substitute("mq1:10911", cmp.Or(addresses[name], name)+":10911")
		p.substitute("mq1", name)
		p.finish()
		// The kernel marks the program of a process as deleted once its file is replaced.
		h.prints(name, "readlink /proc/$(cat /run/units/peregrine.pid)/exe", "/usr/bin/peregrine\n")
		h.prints(name, "dpkg-query -W peregrine", "peregrine\t9")
	}
}

func TestPageUpgrade(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t)
	followUpgrade(h, nil)
	h.prints("admin", "peregrine consume orders", "hello")
}

func TestPageControllers(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t, secondNodes...)
	addBrokerB(h)
	h.fails("admin", "peregrine controller add-member n3 mq3:9878 -a mq1:9878 --wait 1s", "must be running")
	h.page("operate/controllers.md").finish()
	h.sh("admin", "peregrine health --wait 1m --min-brokers 2 --min-in-sync 3")

	// Without the new member, the last of the old ones would have no majority.
	h.crashNode("mq1")
	h.prints("admin", "peregrine group create audit", "audit")
}

func TestPageMasterSlave(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "mq1")
	p := h.page("operate/master-slave.md")
	p.runTo("systemctl disable")
	h.sh("mq0", "peregrine produce orders before")
	p.finish()
	h.sh("mq1", "peregrine produce orders after")
	h.prints("mq1", "peregrine consume orders --raw | sort", "after\nbefore\n")
}

func TestPageNameServers(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "ns0", "ns1")
	h.sh("mq0", "echo brokerIP1=mq0 >>/etc/peregrine/broker.conf; systemctl start peregrine; peregrine produce orders hello")
	p := h.page("operate/name-servers.md")
	p.runTo("--follow-symlinks")
	p.left = nil // see retireApacheNameServer
	h.sh("mq0", "systemctl restart peregrine")
	h.prints("ns1", "peregrine consume orders", "hello")
	h.prints("ns1", "peregrine consume orders -n mq0:9876", "hello")
}

func TestPageOneAddress(t *testing.T) {
	t.Parallel()
	interop.Must(t, interop.FindPrograms("haproxy"))
	h := hostsWithAdmin(t, "mq0", "mq1", "mq2", "lb")
	setup := h.page("operate/three-nodes.md")
	setup.substitute("--hosts", "--names lb --hosts")
	startLockedDown(setup)
	// The stand-in for systemctl cannot read the variables in the unit of HAProxy's package.
	h.sh("lb", fmt.Sprintf(`cp %q .
		mkdir -p /etc/haproxy
		printf '[Service]\nExecStart=haproxy -db -f /etc/haproxy/haproxy.cfg\n' >/etc/systemd/system/haproxy.service`,
		interop.InRepository("deploy", "haproxy.cfg")))
	p := h.page("operate/one-address.md")
	p.substitute("10.0.0.9", h.machines["lb"].IP)
	p.finish()
	h.prints("admin", "peregrine produce orders balanced -n lb:8080", "broker-a")
	h.prints("admin", "peregrine consume orders", "balanced")
}

// The three pages about regions are one story, so they share a test.
func TestPageSecondRegion(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t, westNodes...)
	h.page("operate/second-region.md").finish()
	h.prints("admin", "peregrine cluster replicas | awk '/^broker-a/ { print $5 }' | uniq | wc -l", "1\n")

	h.page("operate/promote-region.md").finish()
	h.prints("admin", "peregrine consume orders", "hello")
	h.sh("admin", "peregrine produce orders promoted")

	h.page("operate/rejoin-region.md").finish()
	for _, name := range firstNodes {
		h.prints(name, "head -c 1M /var/lib/peregrine/n?/commitlog/00000000000000000000 | grep -ao promoted", "promoted")
	}
}

func TestPageDefinitions(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.sh("mq0", "peregrine security init /root/secure --hosts mq0; . /root/secure/admin.env")
	h.background("mq0", "exec peregrine -c /root/secure/n0/broker.conf").Says("ready")
	h.page("operate/definitions.md").finish()
	h.sh("mq0", "peregrine produce orders paid")
	h.prints("mq0", "peregrine consume orders -g billing --access-key billing --secret-key-file billing-password", "paid")
}

func TestPageConsole(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "laptop")
	h.sh("mq0", "systemctl start peregrine; peregrine produce orders hello")
	h.page("operate/console.md").finish()
	h.prints("mq0", "curl -fsS 'http://127.0.0.1:10920/api/messages?topic=orders'", "hello")
	h.fails("laptop", "curl -fsS --noproxy '*' http://mq0:10920/", "connect")
}

func TestPageNoMaster(t *testing.T) {
	t.Parallel()
	h := threeNodeHosts(t)
	h.crashNode("mq1")
	h.crashNode("mq2")
	h.fails("admin", "peregrine produce orders lost", "")
	h.page("runbooks/no-master.md").finish()
	h.prints("admin", "peregrine consume orders", "hello")

	// The page's last section has no block, because the id differs from run to run.
	id := strings.TrimSpace(h.sh("admin", `peregrine cluster replicas | awk '$3 == "mq2:10911" { print $2 }'`))
	h.crashNode("mq2")
	h.sh("mq2", "rm -r /var/lib/peregrine/n2; systemctl start peregrine")
	h.prints("admin", "peregrine controller remove broker-a "+id+" -a mq0:9878 --yes && echo removed", "removed")
	h.sh("admin", "peregrine health --wait 2m --min-in-sync 3")
}
