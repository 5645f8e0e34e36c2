//go:build full

package interop

import (
	"bufio"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// This follows docs/operate/controllers.md. The first three nodes keep their controllerDLegerPeers.
func TestControllersGrowAndShrinkWithoutAFailedSend(t *testing.T) {
	k := startLockedDown(t, 3)
	s := k.startClientsOfMembers()
	at := " -a '" + strings.Join(k.controllers, ";") + "'"
	k.controllers = append(k.controllers, address(freePort(t)), address(freePort(t)))
	master := k.awaitInSync()

	s.undisturbed("three to five", func() {
		n3 := k.launchController(3)
		k.killAtFirstStep("controller add-member n3 " + k.controllers[3] + at)
		n3.kill()
		k.launchController(3)
		k.runOnce("controller add-member n3 " + k.controllers[3] + at)
		k.launchController(4)
		k.runOnce("controller add-member n4 " + k.controllers[4] + at)
	})
	k.expectControllers(at, 5)

	var removed []int
	s.undisturbed("five to three", func() {
		for range 2 {
			leader := k.leadingController(at)
			line := fmt.Sprint("controller remove-member --yes n", leader, at)
			k.killAtFirstStep(line)
			k.runOnce(line)
			k.runOnce(line)
			removed = append(removed, leader)
		}
	})
	k.expectControllers(" -a "+k.controllers[removed[0]], 3)
	if k.awaitInSync() != master {
		t.Error("the master has changed")
	}
	k.run("config get totalReplicas", "3")

	// Without a load balancer, clients can need their next routes after the end of a master.
	s.interrupted("kill -9 of each node", 45*time.Second, func() {
		for _, r := range k.replicas {
			r.kill()
			k.run("produce orders later", "")
			k.launch(r)
			k.awaitInSync()
			await(t, "readiness", func() error { return getOK("http://" + address(r.ports.broker+5) + "/readyz") })
		}
	})
	k.run("health --max-disk 100 --min-in-sync 3", "leader")
	s.finish()
}

func (k *lockedDown) startClientsOfMembers() *steady {
	createSteadyTopics(func(args ...string) string { return k.runOnce(strings.Join(args, " ")) })
	k.runOnce("config set autoCreateSubscriptionGroup=true recallMessageEnable=true --yes")
	k.runOnce("user create app --password-file admin-password")
	k.runOnce("acl grant app 'topic:*' 'group:*' --actions pub,sub")
	var endpoints []string
	for _, r := range k.replicas {
		endpoints = append(endpoints, address(r.ports.broker+4))
	}
	return startSteady(k.t, []string{"-Dtls.enable=true"}, "namesrv="+strings.Join(k.nameServers, ";"),
		"endpoint="+strings.Join(endpoints, ";"), "user=app", "password="+k.admin.Credentials.SecretKey)
}

// launchController starts one without a broker, which lists itself and the earlier ones.
func (k *lockedDown) launchController(i int) *Process {
	dir := fmt.Sprint(k.dir, "/n", i)
	must(k.t, os.MkdirAll(dir, 0o700))
	var peers []string
	for j, addr := range k.controllers[:i+1] {
		peers = append(peers, fmt.Sprint("n", j, "-", addr))
	}
	p, _ := launch(k.t, dir, nil, "controller", "-c", filepath.Join(k.dir, "n0", "broker.conf"), "--http", "off",
		"controllerDLegerPeers="+strings.Join(peers, ";"), fmt.Sprint("controllerDLegerSelfId=n", i), "controllerStorePath="+dir)
	return p
}

// runOnce runs a command of the administrator, which must succeed at the first attempt.
func (k *lockedDown) runOnce(line string) string {
	k.t.Helper()
	out, err := command(k.dir, "sh", "-c", `. ./admin.env && "$0" `+line, peregrineBinary(k.t)).CombinedOutput()
	k.t.Logf("%s\n%s", line, out)
	must(k.t, err)
	return string(out)
}

// killAtFirstStep kills a command as soon as it reports progress.
func (k *lockedDown) killAtFirstStep(line string) {
	k.t.Helper()
	cmd := command(k.dir, "sh", "-c", `. ./admin.env && exec "$0" `+line, peregrineBinary(k.t))
	stderr, err := cmd.StderrPipe()
	must(k.t, err)
	must(k.t, cmd.Start())
	first, _ := bufio.NewReader(stderr).ReadString('\n')
	_ = cmd.Process.Kill()
	_ = cmd.Wait()
	if !strings.HasPrefix(first, "waiting:") {
		k.t.Fatalf("%s: %q", line, first)
	}
}

func (k *lockedDown) leadingController(at string) int {
	status := strings.Join(strings.Fields(k.runOnce("controller status"+at)), " ")
	return slices.IndexFunc(k.controllers, func(addr string) bool { return strings.Contains(status, addr+" leader") })
}

func (k *lockedDown) expectControllers(at string, n int) {
	k.t.Helper()
	status := k.runOnce("controller status" + at)
	if strings.Count(status, "follower") != n-1 || strings.Contains(status, "nonvoter") {
		k.t.Fatalf("want %d voters", n)
	}
}
