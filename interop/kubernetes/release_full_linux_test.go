//go:build full

package kubernetes

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"peregrine/interop"
)

// release is a namespace for one release of the chart, and an operator's directory with a
// kubeconfig for that namespace, the file values.yaml and a link to deploy/.
type release struct {
	*cluster
	t              *testing.T
	dir, namespace string
}

// testValues fit a dozen pods on one small node, and let java/Steady.java recall messages.
const testValues = `
spreadBy: ""
resources: {requests: {cpu: 100m, memory: 128Mi}}
config: {recallMessageEnable: true}`

// newRelease has installed nothing yet. Its namespace enforces the Pod Security level "restricted".
func (c *cluster) newRelease(t *testing.T) *release {
	r := &release{cluster: c, t: t, dir: interop.LogDir(t, "operator"), namespace: "peregrine-test-" + interop.NewRun()}
	interop.Must(t, os.Symlink(interop.InRepository("deploy"), filepath.Join(r.dir, "deploy")))
	r.sh("umask 077; kubectl --kubeconfig '%s' config view --minify --flatten >copy; mv copy kubeconfig", c.kubeconfig)
	r.sh("kubectl config set-context --current --namespace %s", r.namespace)
	r.sh("kubectl create namespace %s", r.namespace)
	t.Cleanup(func() {
		if t.Failed() {
			r.logPods()
		}
		r.sh("kubectl delete namespace %s --wait=false", r.namespace)
	})
	r.sh("kubectl label namespace %s pod-security.kubernetes.io/enforce=restricted", r.namespace)
	r.addValues(testValues)
	r.setImage(c.image)
	return r
}

func (r *release) logPods() {
	out, _ := r.try(`kubectl get pods,pvc -o wide; kubectl get events --field-selector type=Warning | tail -20
		kubectl logs -l app.kubernetes.io/name=peregrine --prefix --tail 15
		for group in grpc remoting; do kubectl exec peregrine-0 -- peregrine group why $group; done`)
	r.t.Log(out)
}

// command returns a shell script that runs in the operator's directory.
func (r *release) command(script string) *exec.Cmd {
	line := slices.Concat(r.enter, []string{"bash", "-ec", script})
	cmd := exec.Command(line[0], line[1:]...)
	cmd.Dir = r.dir
	// HOME stays, because a given kubeconfig may run a cloud's program that needs it to log in.
	cmd.Env = interop.CleanEnvironment("PATH="+r.path, "KUBECONFIG="+filepath.Join(r.dir, "kubeconfig"), "KUBECACHEDIR="+r.dir+"/cache")
	if r.enter != nil {
		cmd.Env = append(cmd.Env, "NO_PROXY=*", "no_proxy=*")
	}
	return cmd
}

// try runs a script, and returns its output. The error includes that output.
func (r *release) try(script string) (string, error) {
	out, err := r.command(script).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", script, err, out)
	}
	return string(out), err
}

// sh runs a script that must succeed, and returns its output.
func (r *release) sh(format string, args ...any) string {
	r.t.Helper()
	out, err := r.try(fmt.Sprintf(format, args...))
	interop.Must(r.t, err)
	return strings.TrimSpace(out)
}

// expectFailure runs a script that must fail, and say why with the given text.
func (r *release) expectFailure(script, text string) {
	r.t.Helper()
	out, err := r.try(script)
	if err == nil || !strings.Contains(out, text) {
		r.t.Fatalf("%s: want a failure with %q, got the error %v and:\n%s", script, text, err, out)
	}
}

// awaitOutput repeats a script until it succeeds and prints the given text.
func (r *release) awaitOutput(script, text string) {
	r.t.Helper()
	interop.Await(r.t, script, func() error {
		out, err := r.try(script)
		return interop.Unless(err == nil && strings.Contains(out, text), "want %q, got the error %v and:\n%s", text, err, out)
	})
}

// background runs a script until the test ends, or until it is killed.
func (r *release) background(script string) *interop.Process {
	p, err := interop.StartProcess(script, filepath.Join(r.dir, "background.log"), r.command(script), nil)
	interop.Must(r.t, err)
	r.t.Cleanup(p.Kill)
	return p
}

// admin runs a command of peregrine in the first pod.
func (r *release) admin(args ...string) string {
	r.t.Helper()
	return r.sh("kubectl exec peregrine-0 -- peregrine %s", strings.Join(args, " "))
}

// addValues merges YAML into values.yaml, as a reader would who is told to add it.
func (r *release) addValues(text string) {
	file := filepath.Join(r.dir, "values.yaml")
	old, _ := os.ReadFile(file) // missing at first
	values, added := map[string]any{}, map[string]any{}
	interop.Must(r.t, yaml.Unmarshal(old, &values))
	interop.Must(r.t, yaml.Unmarshal([]byte(text), &added))
	mergeValues(values, added)
	merged, err := yaml.Marshal(values)
	interop.Must(r.t, err)
	interop.Must(r.t, os.WriteFile(file, merged, 0o644))
}

func mergeValues(values, added map[string]any) {
	for key, value := range added {
		oldMap, wasMap := values[key].(map[string]any)
		if addedMap, isMap := value.(map[string]any); wasMap && isMap {
			mergeValues(oldMap, addedMap)
		} else {
			values[key] = value
		}
	}
}

func (r *release) setImage(image string) {
	colon := strings.LastIndex(image, ":")
	r.addValues(fmt.Sprintf("image: {repository: %q, tag: %q}", image[:max(colon, 0)], image[colon+1:]))
}

// run does what a block of a page says. CONTRIBUTING.md has the conventions.
func (r *release) run(b interop.Block) {
	r.t.Helper()
	switch {
	case b.Language == "yaml":
		r.addValues(b.Text)
	case b.Output == "":
		r.sh("%s", b.Text)
	default:
		interop.Await(r.t, b.Place, func() error {
			out, err := r.try(b.Text)
			if err != nil {
				return err
			}
			return b.CheckOutput(out)
		})
	}
}

// page is the blocks of a page that a test has yet to follow.
type page struct {
	*release
	left []interop.Block
}

// open returns a page, and fails the test at its end unless it has followed all blocks.
func (r *release) open(name string) *page {
	p := &page{r, interop.ReadPage(r.t, name)}
	r.t.Cleanup(func() {
		if len(p.left) > 0 && !r.t.Failed() {
			r.t.Errorf("the test has not followed %s", p.left[0].Place)
		}
	})
	return p
}

// next returns the next block, which must contain the text.
func (p *page) next(text string) interop.Block {
	p.t.Helper()
	if len(p.left) == 0 || !strings.Contains(p.left[0].Text, text) {
		p.t.Fatalf("want %q in the next block, but these blocks are left: %v", text, p.left)
	}
	b := p.left[0]
	p.left = p.left[1:]
	return b
}

// follow runs one block for each text.
func (p *page) follow(texts ...string) {
	p.t.Helper()
	for _, text := range texts {
		p.run(p.next(text))
	}
}

// replica is a row of "peregrine controller status".
type replica struct {
	ID         int
	Addr, Role string
}

// replicas returns the replicas of broker-a by the names of their pods.
func (r *release) replicas() map[string]replica {
	r.t.Helper()
	byAddr := map[string]replica{}
	for line := range strings.Lines(r.admin("controller status --json")) {
		var row replica
		if json.Unmarshal([]byte(line), &row) == nil {
			byAddr[row.Addr] = row
		}
	}
	byPod := map[string]replica{}
	for i := range 3 {
		pod := fmt.Sprint("peregrine-", i)
		byPod[pod] = byAddr[r.sh("kubectl get pod %s -o jsonpath={.status.podIP}", pod)+":10911"]
	}
	return byPod
}

// master returns the name of the pod that is the master of broker-a.
func (r *release) master() string {
	r.t.Helper()
	replicas := r.replicas()
	for pod, replica := range replicas {
		if replica.Role == "master" {
			return pod
		}
	}
	r.t.Fatalf("no pod is the master: %v", replicas)
	return ""
}

// awaitHealth waits until all pods are ready, and "peregrine health" passes with all in sync.
func (r *release) awaitHealth(brokerNames int) {
	r.t.Helper()
	r.awaitOutput(`kubectl get pods -l app.kubernetes.io/name=peregrine --no-headers | grep -c '1/1 *Running'`, fmt.Sprint(3*brokerNames))
	r.admin("health --wait 2m --min-in-sync 3 --min-brokers", fmt.Sprint(brokerNames))
}

// podIDs returns a text that changes when any of the first three pods is replaced or restarted.
func (r *release) podIDs() string {
	return r.sh(`kubectl get pod peregrine-{0,1,2} -o jsonpath='{.items[*].status.containerStatuses[*].containerID}'`)
}
