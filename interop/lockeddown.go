//go:build integration

package interop

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// LockedDown runs the output of "peregrine security init", without any other setting.
type LockedDown struct {
	*Group
	Dir   string
	Admin wireclient.Security
}

// StartLockedDown generates the configuration for the given number of nodes, and starts them.
func StartLockedDown(t *testing.T, nodes int) *LockedDown {
	PeregrineOnly(t)
	k := &LockedDown{Group: &Group{T: t}, Dir: t.TempDir()}
	var hosts []string
	for i := range nodes {
		port, err := FreePorts(-2, 1, 2, 3, 4, 5)
		Must(t, err)
		hosts = append(hosts, Address(port))
		k.Replicas = append(k.Replicas, &Replica{T: t, Dir: fmt.Sprint(k.Dir, "/n", i), Host: Loopback, Ports: BrokerPorts{Broker: port}})
		k.NameServers = append(k.NameServers, Address(port+2))
		k.Controllers = append(k.Controllers, Address(port+3))
	}
	steps, err := Command(k.Dir, PeregrineBinary(t), "security", "init", k.Dir, "--hosts", strings.Join(hosts, ",")).Output()
	Must(t, err)
	password, err := wireclient.ReadSecret(k.Dir + "/admin-password")
	Must(t, err)
	k.Admin.TLS = tlstest.Client(t, tlsconfig.Files{CA: k.Dir + "/ca.pem"}).Clone
	k.Admin.Credentials = wire.Credentials{AccessKey: "admin", SecretKey: password}
	for _, r := range k.Replicas {
		r.Security = k.Admin
		k.Launch(r)
	}
	if nodes > 1 {
		k.AwaitInSync()
	}
	for _, step := range []string{"topic create orders", "group create billing", "user create billing",
		"acl grant billing topic:orders group:billing --actions sub,get"} {
		if !strings.Contains(string(steps), step) {
			t.Errorf("%q is not among the steps:\n%s", step, steps)
		}
		k.Run(strings.Replace(step, "user create", "user create --password-file admin-password", 1), "")
	}
	for _, line := range []string{"user list", "acl list", "quota set user:billing --consume-bytes 10MiB", "quota delete user:billing"} {
		k.Run(line, "")
	}
	k.Run("produce orders acknowledged", "")
	return k
}

// Launch starts a node with its generated broker.conf.
func (k *LockedDown) Launch(r *Replica) {
	r.Process, _ = Launch(k.T, r.Dir, nil, "-c", filepath.Join(r.Dir, "broker.conf"))
}

// Run repeats a command of the administrator until it succeeds and prints want.
func (k *LockedDown) Run(line, want string) {
	k.T.Helper()
	Await(k.T, line, func() error {
		out, err := Command(k.Dir, "sh", "-c", `. ./admin.env && "$0" `+line, PeregrineBinary(k.T)).CombinedOutput()
		return Unless(err == nil && strings.Contains(string(out), want), "%v: %s", err, out)
	})
}
