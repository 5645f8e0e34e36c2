//go:build full

package kubernetes

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// render returns what "helm template" prints for the values. These tests need no Kubernetes.
func render(t *testing.T, values string, flags ...string) (string, error) {
	helm := interop.Need(t, "chart", func() (string, error) { return interop.CondaProgram("helm", "kubernetes-helm") })
	dir := t.TempDir()
	interop.Must(t, os.WriteFile(filepath.Join(dir, "values.yaml"), []byte(values), 0o644))
	cmd := interop.Command(dir, helm, "template", "peregrine", interop.InRepository("deploy", "helm", "peregrine"),
		"--set", "image.repository=peregrine,image.tag=test", "-f", "values.yaml")
	cmd.Args = append(cmd.Args, flags...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestValueWithoutAnEffectIsRefused(t *testing.T) {
	const (
		secured   = "auth: {existingSecret: a}\ncluster: {existingSecret: c}\n"
		monitored = "podMonitor: {enabled: true}\nnetworkPolicy: {enabled: false}\n"
	)
	for values, want := range map[string]string{
		"replicaCount: 5":                                 "replicaCount",
		"tls: {enabled: true}":                            "enabled",
		"resources: {limit: {cpu: 1}}":                    "limit",
		"brokerNames: 0":                                  "brokerNames",
		"service: {type: ExternalName}":                   "service/type",
		"service: {advertisedHost: 'mq:8080'}":            "advertisedHost",
		"config: {tls: {server: {mode: enforcing}}}":      "config.tls is a map",
		"config: {flushDiskTyp: SYNC_FLUSH}":              "flushDiskTyp, which has no effect",
		"config: {sendMessageThreadPoolNums: 4}":          "sendMessageThreadPoolNums, which has no effect",
		"config: {enableCalcFilterBitMap: true}":          "enableCalcFilterBitMap, which has no effect",
		"config: {flushDiskType: SYNC}":                   "one of ASYNC_FLUSH, SYNC_FLUSH",
		"config: {fileReservedTime: 48h}":                 "an integer",
		"config: {fileReservedTime: -1}":                  "an integer",
		"config: {fileReservedTime: 99999999999}":         "an integer",
		"config: {autoCreateTopicEnable: 'no'}":           "true or false",
		"config: {duplicationEnable: true}":               "only false",
		"config: {messageDelayLevel: [1s, 2s]}":           "one line of text",
		`config: {messageDelayLevel: "1s\nlistenPort=1"}`: "one line of text",
		"config: {storePathRootDir: /data}":               "the chart decides",
		"config: {haMasterAddress: 'a:1'}":                "the chart decides",
		"config: {deleteWhen: 25}":                        "hours from 0 to 23",
		"config: {peregrine.graceMs: 1}":                  "set graceSeconds",
		"config: {authenticationEnabled: true}":           "set auth.existingSecret",
		"config: {authorizationEnabled: true}":            "authorizationEnabled, which has no effect while ACL is off",
		"config: {initAuthenticationUser: '{}'}":          "initAuthenticationUser, which has no effect while ACL is off",
		"service: {type: LoadBalancer}":                   "anyone who reaches the Service",
		"service: {type: NodePort}":                       "set service.advertisedHost",
		"service: {nodePorts: {grpc: 30081}}":             "unless service.type is NodePort",
		"podLabels: {peregrine/namesrv: 'false'}":         "podLabels must not have",
		"podMonitor: {labels: {a: b}}":                    "while podMonitor.enabled is false",
		"podMonitor: {enabled: true}":                     "networkPolicy.adminFrom",
		monitored + secured:                               "podMonitor.endpoint.basicAuth",

		monitored + "cluster: {existingSecret: c}\nconfig: {tls.server.mode: enforcing}":          "podMonitor.endpoint.scheme",
		"service: {type: NodePort, advertisedHost: a, nodePorts: {remoting: 30080, grpc: 30081}}": "service.allowAnonymous=true",

		secured + "config: {authenticationEnabled: false}":                "remove that value to turn ACL off",
		"tls: {existingSecret: t}\nconfig: {tls.server.mode: disabled}":   "tls.existingSecret has no effect",
		"tls: {existingSecret: t}\nconfig: {tls.server.certPath: /a}":     "remove tls.existingSecret",
		"networkPolicy: {enabled: false, adminFrom: [{podSelector: {}}]}": "while networkPolicy.enabled is false",
		"serviceAccount: {existingName: a, annotations: {a: b}}":          "no effect on an existing account",
	} {
		if out, err := render(t, values); err == nil || !strings.Contains(out, want) {
			t.Errorf("%s: want a failure with %q, got the error %v and:\n%.400s", values, want, err, out)
		}
	}
}

func TestValuesReachTheObjects(t *testing.T) {
	for values, want := range map[string][]string{
		"": {`serviceAccountName: "peregrine"`, "kind: ServiceAccount", "totalReplicas=3", "name: HOME, value: /var/lib/peregrine"},

		"brokerNames: 1": {`path: "/readyz?exclude=disk_full"`},

		"serviceAccount: {existingName: mine}":                  {`serviceAccountName: "mine"`},
		"serviceAccount: {annotations: {role: uploader}}":       {"role: uploader"},
		"podLabels: {team: shop}\npriorityClassName: high":      {"team: shop", `priorityClassName: "high"`},
		"extraEnv: [{name: TZ, value: Asia/Shanghai}]":          {"value: Asia/Shanghai"},
		"extraVolumes: [{name: acl, secret: {secretName: v1}}]": {"secretName: v1"},
		"extraVolumeMounts: [{name: acl, mountPath: /acl}]":     {"mountPath: /acl"},
		"podSecurityContext: {runAsUser: null, fsGroup: 7}":     {"fsGroup: 7", "runAsNonRoot: true\n        seccomp"},
		"config: {deleteWhen: '04;16'}":                         {"deleteWhen=04;16"},
		"config: {brokerHeartbeatInterval: auto}":               {"brokerHeartbeatInterval=auto"},
		"config: {haMaxGapNotInSync: 17179869184}":              {"haMaxGapNotInSync=17179869184"},
		"config: {messageDelayLevel: 1s 5s, traceOn: 'False'}":  {"messageDelayLevel=1s 5s", "traceOn=False"},
		"global: {domain: example.com}\nenabled: true":          {"kind: StatefulSet"},
		"networkPolicy: {clientsFrom: [{podSelector: {}}]}":     {"{}\n      ports: [{port: 9876}, {port: 10909}, {port: 10911}]\n"},
		"podSecurityContext: null":                              {"kind: StatefulSet"},
		"config: {authorizationEnabled: false}":                 {"authorizationEnabled=false"},
		"brokerNames: 2\nconfig: {peregrine.tier: 's3://b/p/'}": {"tier=s3://b/p/\n", "tier=s3://b/p/broker-b\n"},

		"resources: {requests: {cpu: 500m}}":   {"peregrine.eventLoops=2\n"},
		"resources: {requests: {cpu: 16}}":     {"peregrine.eventLoops=8\n"},
		"resources: {requests: {cpu: 12500m}}": {"peregrine.eventLoops=6\n"},
		"resources: {limits: {cpu: 4}}":        {"graceMs=45000\n  peregrine-1.conf"},
		"config: {peregrine.eventLoops: 5}":    {"graceMs=45000\n    peregrine.eventLoops=5\n  peregrine-1.conf"},

		"config: {authenticationEnabled: false}":                   {"authenticationEnabled=false"},
		"config: {tls.server.mode: enforcing}":                     {"name: peregrine-identity", "peregrine/cluster-secret: demanded"},
		"service: {type: LoadBalancer, allowAnonymous: true}":      {"type: LoadBalancer"},
		"service: {type: LoadBalancer}\nauth: {existingSecret: a}": {"type: LoadBalancer", "name: peregrine-identity"},

		// The chart's file comes last, so that a line in the Secret cannot turn ACL off.
		"auth: {existingSecret: a}\ncluster: {existingSecret: c}": {
			"authenticationEnabled=true", "authorizationEnabled=true", "auth/broker.conf\n              /etc/peregrine/pods/",
		},
	} {
		out, err := render(t, values)
		if err != nil {
			t.Errorf("%s: %v\n%s", values, err, out)
			continue
		}
		testutil.Contains(t, "the objects for "+values, out, want...)
	}
}

func TestReferencesPodMonitorSuitsALockedDownRelease(t *testing.T) {
	r := &release{t: t, dir: t.TempDir()}
	r.run(interop.FindBlock(t, "operate/lock-down-kubernetes.md", "existingSecret"))
	r.run(interop.FindBlock(t, reference, "release: prometheus"))
	r.run(interop.FindBlock(t, reference, "basicAuth"))
	values, err := os.ReadFile(filepath.Join(r.dir, "values.yaml"))
	interop.Must(t, err)
	out, err := render(t, string(values))
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	testutil.Contains(t, "the objects", out, "kind: PodMonitor", "release: prometheus", "scheme: https", "name: peregrine-prometheus")
}

// mockKubernetes returns the file with which Helm finds an API server that has only pods. Each pod
// is ready, unless states has "unready", "stopping" or "missing" for it.
func mockKubernetes(t *testing.T, states map[string]string) (kubeconfig string) {
	documents := map[string]string{"/version": `{"major": "1", "minor": "34", "gitVersion": "v1.34.0"}`, "/api": `{"versions": ["v1"]}`}
	var groups []string
	for version, kinds := range map[string]string{"v1": "Pod Secret ConfigMap Service ServiceAccount", "apps/v1": "StatefulSet",
		"policy/v1": "PodDisruptionBudget", "networking.k8s.io/v1": "NetworkPolicy"} {
		var resources []string
		for kind := range strings.FieldsSeq(kinds) {
			resources = append(resources, fmt.Sprintf(`{"name": "%ss", "kind": %q, "namespaced": true}`, strings.ToLower(kind), kind))
		}
		path := "/api/v1"
		if group, _, ok := strings.Cut(version, "/"); ok {
			path = "/apis/" + version
			groups = append(groups, fmt.Sprintf(`{"name": %q, "versions": [{"groupVersion": %q, "version": "v1"}]}`, group, version))
		}
		documents[path] = fmt.Sprintf(`{"groupVersion": %q, "resources": [%s]}`, version, strings.Join(resources, ","))
	}
	documents["/apis"] = `{"groups": [` + strings.Join(groups, ",") + `]}`
	for _, pod := range strings.Fields("peregrine-0 peregrine-1 peregrine-2 peregrine-b-0 peregrine-b-1 peregrine-b-2") {
		const format = `{"apiVersion": "v1", "kind": "Pod", "metadata": {%s}, "status": {"conditions": [
			{"type": "Ready", "status": %q}, {"type": "PodScheduled", "status": "True"}]}}`
		documents["/api/v1/namespaces/default/pods/"+pod] = map[string]string{
			"":         fmt.Sprintf(format, "", "True"),
			"unready":  fmt.Sprintf(format, "", "False"),
			"stopping": fmt.Sprintf(format, `"deletionTimestamp": "2027-01-01T00:00:00Z"`, "True"),
		}[states[pod]]
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if documents[r.URL.Path] == "" {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, documents[r.URL.Path])
	}))
	t.Cleanup(server.Close)
	kubeconfig = filepath.Join(t.TempDir(), "kubeconfig")
	const format = "{current-context: c, contexts: [{name: c, context: {cluster: c}}], clusters: [{name: c, cluster: {server: '%s'}}]}"
	interop.Must(t, os.WriteFile(kubeconfig, fmt.Appendf([]byte("---\n"), format, server.URL), 0o600))
	return kubeconfig
}

func TestUpgradeStopsNoSecondPod(t *testing.T) {
	const allowed = "kind: StatefulSet"
	for _, c := range []struct {
		states       map[string]string
		values, want string
	}{
		{nil, "", allowed},
		{map[string]string{"peregrine-0": "unready"}, "", "would stop peregrine-2 while peregrine-0 is not ready"},
		{map[string]string{"peregrine-1": "missing"}, "", "while peregrine-1 is not ready"},
		{map[string]string{"peregrine-1": "stopping"}, "", "while peregrine-1 is not ready"},
		{map[string]string{"peregrine-b-1": "unready"}, "brokerNames: 2", "would stop peregrine-b-2"},
		{map[string]string{"peregrine-0": "unready"}, "upgradeWithUnreadyPods: true", allowed},
		{map[string]string{"peregrine-2": "unready"}, "", allowed},
		{nil, "brokerNames: 3", allowed},
	} {
		out, err := render(t, c.values, "--is-upgrade", "--dry-run=server", "--disable-openapi-validation",
			"--kubeconfig", mockKubernetes(t, c.states))
		if (err == nil) != (c.want == allowed) || !strings.Contains(out, c.want) {
			t.Errorf("%v with %q: want %q, got the error %v and:\n%.400s", c.states, c.values, c.want, err, out)
		}
	}
}

func TestUpgradeOfAWrongInstallationSaysToDeleteThePods(t *testing.T) {
	const advice = "delete pod peregrine-0 peregrine-1 peregrine-2"
	helm := interop.Need(t, "chart", func() (string, error) { return interop.CondaProgram("helm", "kubernetes-helm") })

	// "helm template" leaves out the notes, so a copy of the chart has them in a template.
	chart := filepath.Join(t.TempDir(), "chart")
	interop.Must(t, os.CopyFS(chart, os.DirFS(interop.InRepository("deploy", "helm", "peregrine"))))
	notes, err := os.ReadFile(filepath.Join(chart, "templates", "NOTES.txt"))
	interop.Must(t, err)
	wrapped := fmt.Sprintf(`{{ define "notes" }}%s{{ end }}
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: notes, annotations: {notes: {{ include "notes" . | quote }} } } }`, notes)
	interop.Must(t, os.WriteFile(filepath.Join(chart, "templates", "notes.yaml"), []byte(wrapped), 0o644))

	for _, c := range []struct {
		states  map[string]string
		advises bool
	}{
		{nil, false},
		{map[string]string{"peregrine-2": "unready"}, false},
		{map[string]string{"peregrine-0": "unready", "peregrine-1": "unready", "peregrine-2": "unready"}, true},
	} {
		out, err := interop.Command(chart, helm, "template", "peregrine", chart, "--set", "image.repository=peregrine,image.tag=test",
			"--is-upgrade", "--dry-run=server", "--disable-openapi-validation",
			"--kubeconfig", mockKubernetes(t, c.states)).CombinedOutput()
		if err != nil || strings.Contains(string(out), advice) != c.advises {
			t.Errorf("%v: want the advice: %v, got the error %v and:\n%.400s", c.states, c.advises, err, out)
		}
	}
}
