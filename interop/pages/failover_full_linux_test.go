//go:build full

package pages

import (
	"flag"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

var silenceMaster = flag.Bool("failover.silent", false, "silence the master's machine instead of killing it, to measure the pauses")

// producers run the scenario "steady" of the gRPC SDKs on the host admin.
type producers struct {
	*hosts
	commands map[string]string // by SDK
	events   map[string]*interop.Transcript
}

// newProducers installs the SDKs first, because a host may not see later files.
func newProducers(t *testing.T) *producers {
	java := interop.Need(t, "sdk", interop.Tools.SDKClassPath)
	python := interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallPython("sdk/python", "rocketmq") })
	commands := map[string]string{
		"java":   fmt.Sprintf("java %s -cp %q peregrine.interop.Main", strings.Join(interop.ShortLivedJVM("256m"), " "), java),
		"go":     interop.Need(t, "sdk", func() (string, error) { return interop.Tools.BuildGo("sdk/go", interop.SuiteDir) }),
		"node":   "node " + interop.Need(t, "sdk", func() (string, error) { return interop.Tools.InstallNode("sdk/node") }),
		"python": interop.VenvPython(filepath.Dir(python)) + " " + python,
	}
	return &producers{hostsWithAdmin(t, firstNodes...), commands, map[string]*interop.Transcript{}}
}

// addresses returns the IP addresses of the nodes, each with a suffix, in one string.
func (p *producers) addresses(suffix, separator string) string {
	var all []string
	for _, name := range firstNodes {
		all = append(all, p.machines[name].IP+suffix)
	}
	return strings.Join(all, separator)
}

func (p *producers) launch(options string, sdks ...string) {
	p.sh("admin", "peregrine topic create steady")
	for _, sdk := range sdks {
		p.events[sdk] = interop.NewTranscript()
		cmd := p.shell("admin", fmt.Sprintf("exec %s %s steady", p.commands[sdk], options), false)
		process, err := interop.StartProcess(sdk, filepath.Join(p.dir, sdk+".log"), cmd, p.events[sdk].AddLine)
		interop.Must(p.t, err)
		p.t.Cleanup(func() { process.Kill() })
		p.awaitSends(sdk, 1)
	}
}

func (p *producers) sent(sdk string) []interop.Event {
	return interop.OfKind(p.events[sdk].Of("steady"), "sent")
}

func (p *producers) awaitSends(sdk string, more int) {
	want := len(p.sent(sdk)) + more
	interop.Await(p.t, "sends of "+sdk, func() error {
		all := p.events[sdk].Of("steady")
		if failed := interop.OfKind(all, "failed"); len(failed) > 0 {
			p.t.Fatalf("%s has failed: %s", sdk, failed[0].Error)
		}
		return interop.Unless(len(p.sent(sdk)) >= want, "its last event is %+v", all[max(len(all)-1, 0):])
	})
}

// forwarded returns how many requests mq0 and mq2 have passed to a master.
func (p *producers) forwarded() (sum int) {
	url := "http://127.0.0.1:10920/metrics"
	if password := strings.TrimSpace(p.sh("admin", `cat "${PEREGRINE_SECRET_KEY_FILE:-/dev/null}"`)); password != "" {
		url = "https://admin:" + password + "@127.0.0.1:10920/metrics"
	}
	for _, name := range []string{"mq0", "mq2"} {
		out := p.sh(name, "curl -fsSk "+url+" | sed -n 's/^peregrine_forward_requests_total //p'")
		n, err := strconv.Atoi(strings.TrimSpace(out))
		interop.Must(p.t, err)
		sum += n
	}
	return sum
}

// checkNoHop fails if a slave forwards the sends of a producer. Queries of routes are forwarded.
func (p *producers) checkNoHop() error {
	const sends = 20
	before := p.forwarded()
	for sdk := range p.events {
		p.awaitSends(sdk, sends)
	}
	n := p.forwarded() - before
	return interop.Unless(n < sends, "the slaves have forwarded %d requests during %d sends of each producer", n, sends)
}

func (p *producers) requireFailover() {
	// The SDKs find the master by themselves after 30 s. This limit tells the two ways apart.
	const pauseMax = 10 * time.Second
	interop.Must(p.t, p.checkNoHop())
	began := time.Now()
	if *silenceMaster {
		p.network.Silence(p.machines["mq1"])
	} else {
		p.crashNode("mq1")
	}
	interop.Await(p.t, "the end of the detour through a slave", p.checkNoHop)
	for sdk := range p.events {
		sent := p.sent(sdk)
		var pause time.Duration
		for i := len(sent) - 1; i > 0 && sent[i].AtMs > began.UnixMilli(); i-- {
			pause = max(pause, time.Duration(sent[i].AtMs-sent[i-1].AtMs)*time.Millisecond)
		}
		p.t.Logf("%s paused for %v, and %d sends failed", sdk, pause, len(interop.OfKind(p.events[sdk].Of("steady"), "retry")))
		if pause > pauseMax {
			p.t.Errorf("%s paused for %v, want at most %v", sdk, pause, pauseMax)
		}
	}
}

// electSecond makes mq1 the master, so that an SDK which sorts the addresses meets a slave first.
func (p *producers) electSecond() {
	if p.masterHost() != "mq1" {
		p.sh("admin", fmt.Sprintf(`id=$(peregrine cluster replicas | awk '$3 ~ /^(mq1|%s):/ { print $2 }')
			peregrine controller elect broker-a $id --yes`, p.machines["mq1"].IP))
	}
	p.sh("admin", "peregrine health --wait 2m --min-in-sync 3")
}

const asAdministrator = ` user=admin password=$(cat "$PEREGRINE_SECRET_KEY_FILE") ca=/etc/peregrine/ca.pem`

func TestPageClientFailoverWithAddresses(t *testing.T) {
	p := newProducers(t)
	setup := p.page("operate/three-nodes.md")
	setup.skipTo("peregrine.hosts")
	setup.substitute("mq0,mq1,mq2", p.addresses("", ","))
	setup.finish()
	p.electSecond()
	p.launch("'endpoint="+p.addresses(":8081", ";")+"'", "java", "go", "python")
	p.requireFailover()
}

func TestPageClientFailoverWithHostNames(t *testing.T) {
	p := newProducers(t)
	startLockedDown(p.page("operate/three-nodes.md"))
	p.electSecond()
	p.launch("'endpoint=mq0:8081;mq1:8081;mq2:8081'"+asAdministrator, "java", "go")
	p.requireFailover()
}

func TestPageClientFailoverWithOneName(t *testing.T) {
	p := newProducers(t)
	p.sh("admin", "echo '"+p.addresses(" mq", "\n")+"' >>/etc/hosts")
	p.sh("admin", "export GRPC_DNS_RESOLVER=native") // Python's own resolver takes only one line of that file
	setup := p.page("operate/three-nodes.md")
	setup.substitute("--hosts", "--names mq --hosts")
	startLockedDown(setup)
	p.page("operate/client-failover.md").finish()
	p.electSecond()
	p.launch("endpoint=mq:10911"+asAdministrator, "java", "node", "python")
	p.requireFailover()
}
