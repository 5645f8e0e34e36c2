//go:build full

package pages

import (
	"testing"

	"peregrine/interop"
)

func TestPageRejectedSends(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	startBrokerA(h)
	const sendLarge = "head -c 5000000 /dev/urandom >large; peregrine produce orders --file large"
	h.fails("mq0", sendLarge, "code 13")
	h.page("runbooks/rejected-sends.md").finish()
	h.sh("mq0", sendLarge)
}

func TestPageFullDisk(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.sh("mq0", "mount -t tmpfs -o size=64m tmpfs /var/lib/peregrine; chown peregrine: /var/lib/peregrine")
	startBrokerA(h, "cleanResourceInterval=200")
	fillOrders(h, "mq0")
	h.fails("mq0", "head -c 100000 /dev/urandom >large; while true; do peregrine produce orders --file large --count 50 >/dev/null; done",
		"disk full")

	// The group holds the log after a restart too.
	h.sh("mq0", "systemctl restart peregrine")
	h.prints("mq0", "peregrine health 2>&1 || true", "group billing holds")
	h.prints("mq0", "curl -s 'http://127.0.0.1:10920/readyz?format=json'", "disk_full")
	h.page("runbooks/full-disk.md").finish()
	h.sh("mq0", "peregrine produce orders again")
}

func TestPageBusyBroker(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	startBrokerA(h)
	h.sh("mq0", "peregrine topic create imports")
	h.background("mq0", "exec peregrine bench send --topic imports --connections 50 --inflight 64 --duration 3m")
	h.page("runbooks/busy-broker.md").finish()
	h.prints("mq0", "curl -s http://127.0.0.1:10920/metrics | grep '^peregrine_quota_delayed_total.* [1-9]'", "Topic:imports")
}

func TestPageLatencySpikes(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	startBrokerA(h)
	h.sh("mq0", `peregrine bench send --rate 1000 --duration 4s >/dev/null 2>&1 &
sleep 3
systemctl kill --signal=STOP peregrine
sleep 0.5
systemctl kill --signal=CONT peregrine
wait`)
	h.page("runbooks/latency-spikes.md").finish()
}

func TestPageBrokerDoesNotStart(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	h.sh("mq0", "echo flushDiskType=SYNC >>/etc/peregrine/broker.conf; systemctl start peregrine")
	h.fails("mq0", "systemctl is-active peregrine", "inactive")
	p := h.page("runbooks/broker-does-not-start.md")
	p.expectFailure("doctor")
	p.finish()
	h.prints("mq0", "peregrine config get flushDiskType", "SYNC_FLUSH")
}

func TestPageCorruptRecords(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0")
	startBrokerA(h)
	fillOrders(h, "mq0")
	h.sh("mq0", `systemctl stop peregrine
log=/var/lib/peregrine/store/commitlog/00000000000000000000
at=$(head -c 1000000 $log | grep -abo 'order 50' | cut -d: -f1)
printf X | dd of=$log bs=1 seek=$at conv=notrunc
systemctl start peregrine`)
	p := h.page("runbooks/corrupt-records.md")
	p.expectFailure("--verify")
	h.fails("mq0", interop.FindBlock(t, "runbooks/corrupt-records.md", "--yes").Text, "stop it")
	p.expectFailure("--repair --fill")
	p.finish()
	h.sh("mq0", "diff <(peregrine consume orders --raw) <(seq -f 'order %g' 100 | grep -vx 'order 50')")
}

func TestPageLostBroker(t *testing.T) {
	t.Parallel()
	h := tieredHosts(t)
	h.sh("mq0", `mkdir /mnt/backup
cp -a /etc/peregrine /mnt/backup/
systemctl kill --signal=KILL peregrine
systemctl stop peregrine
rm -r /var/lib/peregrine/* /etc/peregrine/*`)
	p := h.page("runbooks/lost-broker.md")
	p.runTo("peregrine restore")
	h.fails("mq0", "sudo -u peregrine peregrine serve -c /etc/peregrine/broker.conf", "run peregrine restore")
	p.finish()
	requireOrdersAsFilled(h, "mq0")
}
