//go:build full

package cluster

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
)

const (
	chartDomain = "." + chartNamespace + ".svc.cluster.local"
	serviceHost = "peregrine" + chartDomain
	// dnsLag is how long a new pod's name is missing or has its former address. Go caches the hosts
	// file for up to 5 s more.
	dnsLag = 3 * time.Second
)

// release runs the chart's pods as Kubernetes would, but as processes in network namespaces. A pod
// has a new address after each start, a hosts file is the DNS, and haproxy is the Service.
type release struct {
	t        *testing.T
	dir      string
	network  *interop.Namespaces
	balancer *balancer
	objects  map[string]manifest
	spec     podSpec
	pods     []*pod
}

type pod struct {
	interop.Machine
	name    string
	dir     string // has a directory for each volume
	process *interop.Process
}

// installChart returns once all pods are ready. Access control is on.
func installChart(t *testing.T) *release {
	r := &release{t: t, dir: interop.LogDir(t, "pods"), network: interop.NewNamespaces(t)}
	r.balancer = newBalancer(t, r.network)
	r.objects = renderChart(t, "auth: {existingSecret: users}\ncluster: {existingSecret: nodes}\n"+
		"config: {recallMessageEnable: true, mappedFileSizeCommitLog: 4194304, peregrine.trustedProxies: "+r.balancer.IP+"}")
	r.objects["Secret/users"] = manifest{Data: interop.Conf{"broker.conf": "initAuthenticationUser=" +
		interop.ACLSettings["initAuthenticationUser"]}}
	r.objects["Secret/nodes"] = manifest{Data: interop.Conf{"cluster-secret": strings.Repeat("secret", 6)}}
	set := r.objects["StatefulSet/peregrine"].Spec
	r.spec = set.Template.Spec
	r.publishNames()
	for i := range set.Replicas {
		p := &pod{name: fmt.Sprint("peregrine-", i), dir: filepath.Join(r.dir, fmt.Sprint(i))}
		r.pods = append(r.pods, p)
		r.start(p)
		t.Cleanup(func() {
			if p.process.Kill(); t.Failed() {
				t.Logf("%s:\n%s", p.name, interop.LogTail(p.process.LogFile))
			}
		})
	}
	r.balancer.start(r.pods[0].IP, r.pods[1].IP, r.pods[2].IP)
	time.Sleep(dnsLag)
	r.publishNames()
	for _, p := range r.pods {
		r.awaitProbe(p, r.spec.Containers[0].Readiness)
	}
	return r
}

func (r *release) hostsFile() string { return filepath.Join(r.dir, "hosts") }

func (r *release) publishNames() {
	self, err := os.Hostname()
	interop.Must(r.t, err)
	text := fmt.Sprintf("127.0.0.1 localhost %s\n%s %s\n", self, r.balancer.IP, serviceHost)
	for _, p := range r.pods {
		text += fmt.Sprintf("%-15s %s.%s%s\n", p.IP, p.name, r.objects["StatefulSet/peregrine"].Spec.ServiceName, chartDomain)
	}
	// The file is mounted, so it cannot be replaced. It never shrinks, and must never appear empty.
	file, err := os.OpenFile(r.hostsFile(), os.O_CREATE|os.O_WRONLY, 0o644)
	interop.Must(r.t, err)
	defer file.Close()
	_, err = file.WriteString(text)
	interop.Must(r.t, err)
}

// command runs a program in a pod. The mount is private, as are all of "ip netns exec".
func (r *release) command(p *pod, line ...string) *exec.Cmd {
	enter := []string{"netns", "exec", p.Namespace, "sh", "-c", `mount --bind "$0" /etc/hosts && exec "$@"`, r.hostsFile()}
	cmd := interop.Command(p.dir, "ip", append(enter, line...)...)
	cmd.Env = append(cmd.Env, "GODEBUG=netdns=go") // as in the image, which is built without cgo
	return cmd
}

// container returns a container's command, with its variables and the paths of its volumes.
func (r *release) container(p *pod, c container) *exec.Cmd {
	fields := interop.Conf{"metadata.name": p.name, "status.podIP": p.IP}
	var pairs []string
	for _, variable := range c.Env {
		pairs = append(pairs, "$("+variable.Name+")", fields[variable.From["fieldRef"]["fieldPath"]])
	}
	for _, mount := range c.Mounts {
		pairs = append(pairs, mount.Path, filepath.Join(p.dir, mount.Name))
	}
	var line []string
	if len(c.Command) == 0 {
		line = append(line, interop.PeregrineBinary(r.t)) // the image's entry point
	}
	for _, word := range slices.Concat(c.Command, c.Args) {
		line = append(line, strings.NewReplacer(pairs...).Replace(word))
	}
	return r.command(p, line...)
}

// start returns once the pod is alive, which must need neither DNS nor another pod.
func (r *release) start(p *pod) {
	t := r.t
	p.Machine = r.network.AddMachine()
	for _, v := range r.spec.Volumes {
		interop.Must(t, os.MkdirAll(filepath.Join(p.dir, v.Name), 0o755))
		for name, text := range interop.Merged(r.objects["ConfigMap/"+v.ConfigMap.Name].Data, r.objects["Secret/"+v.Secret.Name].Data) {
			interop.Must(t, os.WriteFile(filepath.Join(p.dir, v.Name, name), []byte(text), 0o644))
		}
	}
	for _, c := range r.spec.Init {
		interop.Must(t, interop.RunCommand(r.container(p, c)))
	}
	var err error
	p.process, err = interop.StartProcess(p.name, filepath.Join(p.dir, "peregrine.log"), r.container(p, r.spec.Containers[0]), nil)
	interop.Must(t, err)
	r.awaitProbe(p, r.spec.Containers[0].Liveness)
}

func (r *release) awaitProbe(p *pod, probe httpProbe) {
	r.t.Helper()
	url := fmt.Sprintf("http://%s:%d%s", p.IP, probe.Get.Port, probe.Get.Path)
	interop.Await(r.t, url, func() error {
		select {
		case <-p.process.Exited():
			r.t.Fatalf("%s has exited:\n%s", p.name, interop.LogTail(p.process.LogFile))
		default:
		}
		err := interop.GetOK(url)
		for i := 1; i < probe.Successes && err == nil; i++ {
			time.Sleep(time.Duration(probe.PeriodSeconds) * time.Second)
			err = interop.GetOK(url)
		}
		return err
	})
}

// terminate requires that the pod exits cleanly within its grace period.
func (r *release) terminate(p *pod) {
	r.t.Helper()
	began := time.Now()
	interop.Must(r.t, p.process.Stop(syscall.SIGTERM, time.Duration(r.spec.GraceSeconds)*time.Second))
	interop.Must(r.t, interop.Unless(p.process.ExitCode() == 0, "%s has exited with code %d", p.name, p.process.ExitCode()))
	r.t.Logf("%s took %v to stop", p.name, time.Since(began).Round(time.Millisecond))
}

// replace starts a pod again at a new address, and waits until it is ready.
func (r *release) replace(p *pod) {
	r.t.Helper()
	r.network.Silence(p.Machine)
	r.start(p)
	r.balancer.move(slices.Index(r.pods, p), p.IP)
	time.Sleep(dnsLag)
	r.publishNames()
	r.awaitProbe(p, r.spec.Containers[0].Readiness)
}

// admin runs a command of peregrine as with kubectl exec. Its input is a password for a new user.
func (r *release) admin(args ...string) string {
	r.t.Helper()
	cmd := r.command(r.pods[0], append([]string{interop.PeregrineBinary(r.t)}, args...)...)
	cmd.Env = append(cmd.Env, "PEREGRINE_ACCESS_KEY=root", "PEREGRINE_SECRET_KEY=root-secret")
	cmd.Stdin = strings.NewReader("app-secret\n")
	out, err := cmd.CombinedOutput()
	if err != nil {
		r.t.Fatalf("%v: %v\n%s", args, err, out)
	}
	return string(out)
}

// role returns what the controller knows of a pod.
func (r *release) role(p *pod) (id int, master bool) {
	r.t.Helper()
	status := r.admin("controller", "status", "--json")
	for line := range strings.Lines(status) {
		var row struct {
			ID         int
			Addr, Role string
		}
		if json.Unmarshal([]byte(line), &row) == nil && row.Addr == p.IP+":10911" {
			return row.ID, row.Role == "master"
		}
	}
	r.t.Fatalf("the controller does not know %s:\n%s", p.name, status)
	return 0, false
}

// elect makes a pod the master, unless it is.
func (r *release) elect(p *pod) {
	r.t.Helper()
	if id, master := r.role(p); !master {
		r.admin("controller", "elect", "broker-a", fmt.Sprint(id), "--yes")
	}
	for _, p := range r.pods {
		r.awaitProbe(p, httpProbe{Get: r.spec.Containers[0].Readiness.Get, PeriodSeconds: 1, Successes: 2})
	}
}

// busiest returns the pod to which the most clients are connected.
func (r *release) busiest() *pod {
	out, err := interop.Command(r.dir, "ss", "-N", r.balancer.Namespace, "-tn", "state", "established").Output()
	interop.Must(r.t, err)
	clients := func(p *pod) int {
		return strings.Count(string(out), p.IP+":8080") + strings.Count(string(out), p.IP+":8081")
	}
	return slices.MaxFunc(r.pods, func(a, b *pod) int { return clients(a) - clients(b) })
}
