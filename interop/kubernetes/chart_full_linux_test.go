//go:build full

package kubernetes

import (
	"fmt"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

const (
	reference   = "reference/chart.md"
	helmUpgrade = "helm upgrade peregrine deploy/helm/peregrine -f values.yaml --wait --timeout 15m"
)

// The three tests share one Kubernetes. They run in parallel, because they mostly wait for the
// grace periods of pods.
func TestInKubernetes(t *testing.T) {
	interop.PeregrineOnly(t)
	clients := buildClients(t)
	c := openCluster(t)
	for name, test := range map[string]func(*release, string){
		"page": followThePage, "upgrade and lock down": upgradeAndLockDown, "reference": followTheReference,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(c.newRelease(t), clients)
		})
	}
}

func followThePage(r *release, clients string) {
	p := r.open("operate/kubernetes.md")
	p.next("image:") // newRelease has named the image under test
	p.follow("helm install", "health")
	interop.CreateSteadyTopics(r.admin)
	forwardPorts(p, clients)

	s := r.startClients(clients, clientOptions{nameServer: "peregrine-namesrv:9876", endpoint: "peregrine:8081"})
	planned(s, "deleting the master's pod", func() {
		r.sh("kubectl delete pod %s", r.master())
		r.awaitHealth(1)
	})
	unplanned(s, "a crash of the master", func() {
		// Nothing in a container can kill its process 1. But SIGQUIT makes a Go program exit at
		// once.
		master := r.master()
		_, _ = r.try("kubectl exec " + master + " -- kill -QUIT 1") // the command may die with the container
		r.awaitOutput("kubectl get pod "+master+" -o jsonpath={..lastState.terminated.exitCode}", "2")
		r.awaitHealth(1)
	})
	planned(s, "changing a setting", func() {
		p.follow("config:", "helm upgrade")
		r.awaitHealth(1)
		r.awaitOutput("kubectl exec peregrine-0 -- peregrine config get fileReservedTime", "168")
	})
	planned(s, "replacing a volume", func() { replaceVolume(p) })
	planned(s, "adding a broker name", func() { addBrokerName(p, s) })
	s.Finish()
}

func forwardPorts(p *page, clients string) {
	service := p.background(p.next("port-forward svc").Text)
	console := p.background(p.next("port-forward peregrine-0").Text)
	p.awaitOutput("curl -fsS --noproxy '*' http://127.0.0.1:10920/", "<html")
	p.awaitOutput("cat background.log", "127.0.0.1:8081")
	p.tryFromOutside(clients, "127.0.0.1 peregrine."+p.namespace+".svc.cluster.local",
		clientOptions{nameServer: "127.0.0.1:8080", endpoint: "127.0.0.1:8081"})
	service.Kill()
	console.Kill()
}

// replaceVolume takes the volume of the master, which is the worst case.
func replaceVolume(p *page) {
	lost := p.replicas()["peregrine-1"]
	if lost.Role != "master" {
		p.admin("controller elect broker-a --yes", fmt.Sprint(lost.ID))
	}
	p.follow("delete pvc", "controller status")
	remedy := fmt.Sprint("controller remove broker-a ", lost.ID)
	p.expectFailure("kubectl exec peregrine-0 -- peregrine health", remedy)
	remove := p.next("controller remove broker-a 2")
	p.sh("%s", strings.Replace(remove.Text, "controller remove broker-a 2", remedy, 1))
	p.awaitHealth(1)
	// With four expected replicas, the alert PeregrineLacksReplicas would go on firing.
	p.awaitOutput("kubectl exec "+p.master()+" -- curl -fsS 127.0.0.1:10920/metrics | grep ^peregrine_replicas_expected", " 3\n")
}

func addBrokerName(p *page, s *interop.Steady) {
	before := p.podIDs()
	p.follow("brokerNames", "cluster add")
	p.admin("cluster add broker-b --topic plain --topic transaction --topic timer")
	p.awaitHealth(2)
	testutil.Equal(p.t, "the first three pods", p.podIDs(), before)
	s.Await("messages of every client on broker-b", func(h interop.SteadyHistory) (found interop.Problems) {
		for _, producer := range []string{"remoting/plain", "grpc/plain", "go/plain"} {
			isOnB := func(e interop.Event) bool { return e.Name == "broker-b" && strings.HasPrefix(e.ID, producer) }
			if len(interop.Where(h, isOnB)) == 0 {
				found.Addf("broker-b has delivered no message of %s", producer)
			}
		}
		return found
	})
	// Only the first three pods have a name server.
	const endpoints = `kubectl get endpointslices -l kubernetes.io/service-name=peregrine-namesrv -o jsonpath='{..targetRef.name}'`
	testutil.Equal(p.t, "the pods behind peregrine-namesrv", p.sh("%s | xargs -n1 | sort | xargs", endpoints),
		"peregrine-0 peregrine-1 peregrine-2")
}

// upgradeAndLockDown begins with the chart and the image of the last release. Its clients have TLS
// and a password from the start, as the page allows.
func upgradeAndLockDown(r *release, clients string) {
	r.setImage(r.oldImage)
	r.sh("helm install peregrine '%s/deploy/helm/peregrine' -f values.yaml --wait", r.oldSource)
	interop.CreateSteadyTopics(r.admin)
	password := r.sh("openssl rand -hex 16 | tee app.password")
	s := r.startClients(clients, clientOptions{nameServer: "peregrine-namesrv:9876", endpoint: "peregrine:8081", password: password})

	r.setImage(r.image)
	for _, step := range []struct{ command, secret string }{
		{helmUpgrade, "offered"}, {"helm rollback peregrine --wait --timeout 15m", ""}, {helmUpgrade, "offered"}, {helmUpgrade, "demanded"},
	} {
		planned(s, step.command, func() {
			r.sh("%s", step.command)
			r.awaitHealth(1)
		})
		stage := r.sh(`kubectl get pod peregrine-0 -o jsonpath='{.metadata.annotations.peregrine/cluster-secret}'`)
		testutil.Equal(r.t, "the use of the cluster secret after "+step.command, stage, step.secret)
	}
	r.expectFailure("kubectl exec client -- peregrine controller elect broker-a 1 --yes -n peregrine-namesrv:9876", "only a node")

	p := r.open("operate/lock-down-kubernetes.md")
	p.follow("peregrine-users", "peregrine-tls", "existingSecret")
	before := r.podIDs()
	r.expectFailure(helmUpgrade, "cannot be added or removed while the pods run")
	r.expectFailure(helmUpgrade+" --set cluster.existingSecret=", "auth.existingSecret cannot be added")
	testutil.Equal(r.t, "the pods after the refused upgrades", r.podIDs(), before)
	unplanned(s, "locking down", func() {
		secureOnlyOnePod(r)
		p.follow("delete statefulset", "helm upgrade", "context set", "user create", "health")
	})
	s.Finish()
	// The steps for a lost volume and for a restore need the controllers in the saved context.
	r.awaitOutput("kubectl exec peregrine-0 -- peregrine controller status", "leader")

	const produce = "kubectl exec client -- peregrine produce plain intruder -n peregrine-namesrv:9876"
	r.expectFailure(produce, "needs --tls")
	r.expectFailure(produce+" --tls-insecure", "access-key")
	r.expectFailure("kubectl exec peregrine-1 -- peregrine topic list", "needs --tls")
}

// secureOnlyOnePod applies the secured chart as a tool does that only renders it, and so cannot
// see the running pods. The rolling update then stops at its first pod, which must be visible.
func secureOnlyOnePod(r *release) {
	r.sh(`helm template peregrine deploy/helm/peregrine -f values.yaml -s templates/configmap.yaml -s templates/statefulset.yaml |
		kubectl apply --server-side --field-manager helm -f -`)
	r.awaitOutput("kubectl exec peregrine-2 -- ls /etc/peregrine/auth", "broker.conf")
	r.expectFailure("kubectl wait --for condition=Ready pod/peregrine-2 --timeout 45s", "timed out")
	r.expectFailure("kubectl exec peregrine-0 -- peregrine health", "FAIL")
}

func followTheReference(r *release, clients string) {
	node := r.sh(`kubectl get nodes -o jsonpath='{.items[0].status.addresses[?(@.type=="InternalIP")].address}'`)
	r.run(interop.FindBlock(r.t, reference, "nodePorts"))
	r.sh("helm install peregrine deploy/helm/peregrine -f values.yaml --wait")
	interop.CreateSteadyTopics(r.admin)
	r.tryFromOutside(clients, node+" node1.example.com",
		clientOptions{nameServer: "node1.example.com:30080", endpoint: "node1.example.com:30081"})
	checkPodMonitor(r)

	before := r.podIDs()
	r.addValues("persistence: {size: 200Gi}")
	r.expectFailure(helmUpgrade, "Forbidden")
	r.run(interop.FindBlock(r.t, reference, "--cascade=orphan"))
	testutil.Equal(r.t, "the pods after growing their volumes", r.podIDs(), before)

	restore(r)
}

// checkPodMonitor does what Prometheus would do with the rendered PodMonitor.
func checkPodMonitor(r *release) {
	r.sh("cp values.yaml installed.yaml")
	r.run(interop.FindBlock(r.t, reference, "release: prometheus"))
	rendered := r.sh("helm template peregrine deploy/helm/peregrine -f values.yaml -s templates/podmonitor.yaml")
	r.sh("mv installed.yaml values.yaml")
	var monitor struct {
		Spec struct {
			Selector struct {
				Labels map[string]string `yaml:"matchLabels"`
			}
			Endpoints []struct{ Port, Path string } `yaml:"podMetricsEndpoints"`
		}
	}
	interop.Must(r.t, yaml.Unmarshal([]byte(rendered), &monitor))

	var selector []string
	for label, value := range monitor.Spec.Selector.Labels {
		selector = append(selector, label+"="+value)
	}
	endpoint := monitor.Spec.Endpoints[0]
	const addresses = `{range .items[*]}{.status.podIP}:{..ports[?(@.name=="%s")].containerPort} {end}`
	targets := r.sh("kubectl get pods -l '%s' -o jsonpath='"+addresses+"'", strings.Join(selector, ","), endpoint.Port)
	testutil.Equal(r.t, "the number of pods that the PodMonitor selects", len(strings.Fields(targets)), 3)
	for target := range strings.FieldsSeq(targets) {
		r.awaitOutput("kubectl exec peregrine-0 -- curl -fsS "+target+endpoint.Path, "peregrine_disk_used_percent")
	}
}

// restore lets the volumes themselves stand in for their snapshots, which the cluster may lack.
func restore(r *release) {
	r.admin("topic create orders")
	r.admin("produce orders kept")
	r.run(interop.FindBlock(r.t, "operate/lock-down-kubernetes.md", "delete statefulset"))
	clear := interop.FindBlock(r.t, reference, "brokerIdentity")
	r.sh("%s", strings.Replace(clear.Text, "registry.example.com/peregrine:1", r.image, 1))
	r.awaitOutput(`kubectl exec peregrine-0 -- peregrine controller status -a 127.0.0.1:9878 | grep -c '^broker-a'`, "3")
	r.run(interop.FindBlock(r.t, reference, "controller elect"))
	r.awaitHealth(1)
	r.awaitOutput("kubectl exec peregrine-0 -- peregrine consume orders --raw", "kept")
}
