//go:build full

package images

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/interop"
)

const installedNotices = "/usr/share/licenses/peregrine/THIRD-PARTY-NOTICES.txt"

// installedRunbook is one of the pages that errors name.
const installedRunbook = "/usr/share/doc/peregrine/docs/runbooks/full-disk.md"

func TestHostedWorkflowIsValid(t *testing.T) {
	const actionlint = "github.com/rhysd/actionlint/cmd/actionlint@v1.7.12"
	interop.Must(t, interop.RunProgram(interop.InRepository(), "go", "run", actionlint,
		".github/workflows/ci.yml", ".github/workflows/nightly.yml"))
}

// testDebianPackage installs, upgrades and purges the deb in a bare Debian. That has no systemd, so
// the test runs the unit's command itself, and records what the package asks of systemctl.
func testDebianPackage(h containerHost) {
	dir := h.TempDir()
	for _, version := range []string{"1.0.0", "1.0.1"} {
		interop.BuildPackages(h.T, version, dir)
	}
	h.sh("test -s " + dir + "/peregrine-1.0.0-1.*.rpm")
	h.sh("podman run -d --name debian -v " + dir + ":/packages:ro localhost/base sleep infinity")
	inside := func(script string) string { return "podman exec debian sh -ec '" + script + "'" }
	expect := func(script, want string) {
		h.Helper()
		if got := strings.Join(strings.Fields(h.sh(inside(script))), " "); got != want {
			h.Errorf("%s: %q, want %q", script, got, want)
		}
	}
	h.sh(inside(`mkdir -p /run/systemd/system; echo "echo \$* >>/calls" >/usr/bin/systemctl; chmod +x /usr/bin/systemctl`))

	h.sh(inside("dpkg -i /packages/peregrine_1.0.0_*.deb"))
	expect("stat -c %U:%a /usr/bin/peregrine /etc/peregrine /etc/peregrine/broker.conf /var/lib/peregrine",
		"root:755 peregrine:750 peregrine:640 peregrine:750")
	expect("grep -c hashicorp/raft/LICENSE "+installedNotices, "1")
	h.sh("podman run --rm localhost/peregrine grep hashicorp/raft/LICENSE " + installedNotices)
	expect("stat -c %U:%a /usr/share/doc/peregrine/README.md "+installedRunbook, "root:644 root:644")
	expect("stat -c %U:%a /usr/share/doc/peregrine/deploy/prometheus/alerts.yml", "root:644")
	h.sh("podman run --rm localhost/peregrine test -r " + installedRunbook)
	unit := func(key string) string {
		return h.sh(inside("sed -n s/^" + key + "=//p /usr/lib/systemd/system/peregrine.service"))
	}
	h.sh(inside("test -f " + strings.TrimPrefix(unit("Documentation"), "file:")))
	start := fmt.Sprintf("podman exec -d -u %s -w %s -e %s debian %s",
		unit("User"), unit("WorkingDirectory"), unit("Environment"), unit("ExecStart"))
	h.sh(start)
	h.await(inside("peregrine produce Orders before-the-upgrade"))
	h.sh(inside("peregrine config set --yes fileReservedTime=99"))

	h.sh(inside("dpkg -i /packages/peregrine_1.0.1_*.deb"))
	expect("sort -u /calls; grep -c fileReservedTime.*99 /etc/peregrine/broker.conf", "daemon-reload 1")
	h.sh("podman restart --time 0 debian")
	h.sh(start)
	h.await(inside("peregrine consume Orders --raw"), "before-the-upgrade")

	h.sh(inside("mkdir -p /run/systemd/system; dpkg --purge peregrine"))
	expect("sort -u /calls", "daemon-reload disable --now peregrine.service")
	h.sh(inside("test ! -e /usr/bin/peregrine; test -s /var/lib/peregrine/store/commitlog/00000000000000000000"))
}
