//go:build full

package pages

import (
	"strings"
	"testing"

	"peregrine/interop"
)

// A mistake in the hosts would change the developer's machine, or let a page pass that cannot work.
func TestHostsAreSeparateMachines(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "mq0", "mq1")
	h.sh("mq0", "echo brokerIP1=mq0 >>/etc/peregrine/broker.conf")
	h.sh("mq0", "systemctl enable --now peregrine; cd /srv; export NAMESRV_ADDR=mq0:9876")
	h.prints("mq0", "echo $PWD $NAMESRV_ADDR; stat -c %U /var/lib/peregrine/store", "/srv mq0:9876\nperegrine")
	h.prints("mq0", "journalctl -u peregrine", "ready")
	h.fails("mq0", "ls /missing && true", "No such file")
	h.fails("mq0", "touch /outside", "Read-only")
	h.fails("mq0", "sudo -u peregrine touch /etc/file", "Permission denied")
	h.fails("mq1", "systemctl is-active peregrine", "inactive")
	h.fails("mq1", "ls /var/lib/peregrine/store", "No such file")

	h.sh("mq1", "peregrine produce orders hello -n mq0:9876; echo text >file; scp file mq0:/srv/")
	h.prints("mq1", "ssh mq0 'hostname; cat /srv/file; peregrine consume orders'", "mq0\ntext\n")
	h.sh("mq0", "systemctl stop peregrine")
	h.fails("mq0", "peregrine topic list", "mq0:9876")

	pid := strings.TrimSpace(h.sh("mq1", "systemctl start peregrine; cat /run/units/peregrine.pid"))
	interop.Must(t, h.booted["mq1"].Stdin.Close())
	h.prints("mq0", "grep -qs '^State:.[^Z]' /proc/"+pid+"/status || echo gone", "gone")
}
