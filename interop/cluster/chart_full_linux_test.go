//go:build full

package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

const chartNamespace = "shop"

// manifest has the fields that the tests read, of all kinds of Kubernetes objects in the chart.
type manifest struct {
	Kind     string
	Metadata struct{ Name string }
	Data     interop.Conf
	Spec     struct {
		Replicas       int
		ServiceName    string `yaml:"serviceName"`
		PodManagement  string `yaml:"podManagementPolicy"`
		MaxUnavailable int    `yaml:"maxUnavailable"`
		PublishUnready bool   `yaml:"publishNotReadyAddresses"`
		Selector       struct {
			Match interop.Conf `yaml:"matchLabels"`
			Rules []struct {
				Key, Operator string
				Values        []string
			} `yaml:"matchExpressions"`
			Plain interop.Conf `yaml:",inline"`
		}
		Ports []struct {
			Port   int
			Target string `yaml:"targetPort"`
		}
		Template struct {
			Metadata struct{ Labels, Annotations interop.Conf }
			Spec     podSpec
		}
	}
}

type podSpec struct {
	GraceSeconds int         `yaml:"terminationGracePeriodSeconds"`
	Init         []container `yaml:"initContainers"`
	Containers   []container
	Volumes      []struct {
		Name      string
		ConfigMap struct{ Name string } `yaml:"configMap"`
		Secret    struct {
			Name string `yaml:"secretName"`
		}
	}
}

type container struct {
	Command, Args []string
	Env           []struct {
		Name string
		From map[string]interop.Conf `yaml:"valueFrom"`
	}
	Ports  []containerPort
	Mounts []struct {
		Name string
		Path string `yaml:"mountPath"`
	} `yaml:"volumeMounts"`
	Liveness  httpProbe `yaml:"livenessProbe"`
	Readiness httpProbe `yaml:"readinessProbe"`
}

type containerPort struct {
	Name string
	Port int `yaml:"containerPort"`
}

type httpProbe struct {
	Get struct {
		Path string
		Port int
	} `yaml:"httpGet"`
	PeriodSeconds int `yaml:"periodSeconds"`
	Successes     int `yaml:"successThreshold"`
}

func deployFile(name string) string {
	return interop.InRepository("deploy", name)
}

// renderChart lints the chart with the values, and returns the objects of a release named peregrine
// by KIND/NAME.
func renderChart(t *testing.T, values string) map[string]manifest {
	helm := interop.Need(t, "chart", func() (string, error) { return interop.CondaProgram("helm", "kubernetes-helm") })
	dir := t.TempDir()
	values += "\nimage: {repository: peregrine, tag: test}"
	interop.Must(t, os.WriteFile(filepath.Join(dir, "values.yaml"), []byte(values), 0o644))
	var out []byte
	for _, verb := range [][]string{{"lint", "--strict"}, {"template", "peregrine"}} {
		var err error
		args := append(verb, deployFile("helm/peregrine"), "-n", chartNamespace, "-f", "values.yaml")
		out, err = interop.Command(dir, helm, args...).CombinedOutput()
		if err != nil {
			t.Fatalf("helm %v: %v\n%s", verb, err, out)
		}
	}
	objects := map[string]manifest{}
	for documents := yaml.NewDecoder(bytes.NewReader(out)); ; {
		var m manifest
		err := documents.Decode(&m)
		if errors.Is(err, io.EOF) {
			return objects
		}
		interop.Must(t, err)
		objects[m.Kind+"/"+m.Metadata.Name] = m
	}
}

// This checks what only Kubernetes would act on. The rest runs in TestUpgradeWithoutAFailedSend.
func TestChartObjectsFitTogether(t *testing.T) {
	objects := renderChart(t, "")
	set := objects["StatefulSet/peregrine"].Spec
	clients := objects["Service/peregrine"].Spec
	headless := objects["Service/"+set.ServiceName].Spec
	budget := objects["PodDisruptionBudget/peregrine"].Spec
	nameServers := objects["Service/peregrine-namesrv"].Spec
	testutil.Equal(t, "the selector of the name servers", nameServers.Selector.Plain, set.Template.Metadata.Labels)
	ofRelease := maps.Clone(set.Template.Metadata.Labels)
	delete(ofRelease, "peregrine/namesrv")
	for i, selector := range []interop.Conf{set.Selector.Match, clients.Selector.Plain, headless.Selector.Plain, budget.Selector.Match} {
		if len(selector) == 0 || !maps.Equal(selector, ofRelease) {
			t.Errorf("selector %d is %v, which is not the labels of all pods, %v", i, selector, ofRelease)
		}
	}
	if set.PodManagement != "Parallel" || !headless.PublishUnready {
		t.Error("the first pod would wait for the others forever")
	}
	if set.Replicas-budget.MaxUnavailable != 2 {
		t.Errorf("%d of %d pods may be evicted", budget.MaxUnavailable, set.Replicas)
	}
	// The proxy's port serves gRPC too, and repeats the client's endpoint in its routes.
	testutil.Equal(t, "the target of the Service's port for gRPC", clients.Ports[1].Target, "remoting")
	for _, p := range slices.Concat(clients.Ports[:1], nameServers.Ports, headless.Ports) {
		if !slices.Contains(set.Template.Spec.Containers[0].Ports, containerPort{p.Target, p.Port}) {
			t.Errorf("the container has no port %v", p)
		}
	}
}

func TestChartValuesReachTheBroker(t *testing.T) {
	objects := renderChart(t, `
graceSeconds: 100
config: {maxMessageSize: 8388608, flushDiskType: ASYNC_FLUSH, autoCreateTopicEnable: false}
service: {type: LoadBalancer, allowAnonymous: true, advertisedHost: mq.example.com, annotations: {a: b}}
tls: {existingSecret: certificate}
persistence: {storageClass: fast}
networkPolicy: {adminFrom: [{podSelector: {}}]}
podAnnotations: {a: b}
spreadBy: ""`)
	file := filepath.Join(t.TempDir(), "broker.conf")
	interop.Must(t, os.WriteFile(file, []byte(objects["ConfigMap/peregrine"].Data["peregrine-1.conf"]), 0o644))
	printed := interop.AdminOf(t, "")("serve", "-p", "-c", file)
	for _, want := range []string{"maxMessageSize=8388608", "flushDiskType=ASYNC_FLUSH", "autoCreateTopicEnable=false",
		"peregrine.graceMs=100000", "peregrine.grpcAdvertise=mq.example.com", "remotingAccessAddr=mq.example.com", "tls/tls.crt"} {
		if !strings.Contains(printed, want) {
			t.Errorf("the configuration lacks %s", want)
		}
	}
	if strings.Contains(printed, "warning") {
		t.Errorf("%.500s", printed)
	}
	if grace := objects["StatefulSet/peregrine"].Spec.Template.Spec.GraceSeconds; grace != 130 {
		t.Errorf("a pod is killed after %d s", grace)
	}
}

func TestChartTakesANumberOfBrokerNames(t *testing.T) {
	one, three := renderChart(t, ""), renderChart(t, "brokerNames: 3")
	for name, object := range one {
		// Each rendering draws its own secret. An upgrade keeps the installed Secret.
		if !reflect.DeepEqual(object, three[name]) && object.Kind != "Secret" {
			t.Errorf("further names change %s, which may restart pods", name)
		}
	}
	if len(three) != len(one)+2*3 {
		t.Errorf("want three objects for each further name: %v", slices.Collect(maps.Keys(three)))
	}
	set := three["StatefulSet/peregrine-c"].Spec
	labels := interop.Merged(three["Service/peregrine"].Spec.Selector.Plain, interop.Conf{"peregrine/broker": "broker-c"})
	if !maps.Equal(set.Template.Metadata.Labels, labels) || !maps.Equal(set.Selector.Match, labels) {
		t.Errorf("the labels are %v, and the selector is %v", set.Template.Metadata.Labels, set.Selector.Match)
	}
	// Kubernetes evicts no pod that two budgets select.
	rules := interop.Conf{"peregrine": "[{peregrine/broker DoesNotExist []}]", "peregrine-c": "[{peregrine/broker In [broker-c]}]"}
	for name, want := range rules {
		if got := fmt.Sprint(three["PodDisruptionBudget/"+name].Spec.Selector.Rules); got != want {
			t.Errorf("the budget %s selects %s", name, got)
		}
	}

	file := filepath.Join(t.TempDir(), "broker.conf")
	text := three["ConfigMap/"+set.Template.Spec.Volumes[0].ConfigMap.Name].Data["peregrine-c-1.conf"]
	interop.Must(t, os.WriteFile(file, []byte(text), 0o644))
	printed := interop.AdminOf(t, "")("serve", "-p", "-c", file)
	domain := "." + set.ServiceName + chartDomain
	for _, want := range []string{"brokerName=broker-c", "enableControllerInNamesrv=false", "controllerAddr=peregrine-0" + domain,
		"namesrvAddr=peregrine-0" + domain, "peregrine.haAllow=peregrine-c-0" + domain} {
		if !strings.Contains(printed, want) || strings.Contains(printed, "warning") {
			t.Errorf("the configuration lacks %s, or has a warning: %.500s", want, printed)
		}
	}
}
