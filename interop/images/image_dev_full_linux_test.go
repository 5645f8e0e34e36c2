//go:build full

package images

import (
	"os/exec"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// testDevContainer reaches one development broker from the host, a neighbour and its own container.
// The published ports are below 32768, from where the kernel gives ports to outgoing connections.
func testDevContainer(h containerHost) {
	h.sh("podman run -d --name mq -p 22768:9876 -p 10911:10911 -p 22769:8081 -p 22770:10920 peregrine serve --dev")
	h.await(allLogs, "ready: ", "gRPC on 127.0.0.1:8081")
	own := h.sh("podman inspect --format '{{.NetworkSettings.IPAddress}}' mq")
	const host = "./peregrine -n 127.0.0.1:22768"
	const route = "./peregrine mqadmin topicRoute -t Orders -n 127.0.0.1:22768"
	neighbour := "podman run --rm peregrine peregrine -n " + own + ":9876"
	h.sh(host + " produce Orders by-host")
	h.await(route, "127.0.0.1:10911")
	h.check(interop.Retry(30*time.Second, func() error { return h.sendGRPC(22769, "by-grpc") }))
	h.await("curl -sf 'http://localhost:22770/api/messages?topic=Orders'", "by-host")

	// Only those who come through a published port get the address that the broker is told.
	h.sh("podman exec mq peregrine config set --yes peregrine.advertise=elsewhere:22771")
	h.await(route, "elsewhere:22771")
	h.await("./peregrine mqadmin clusterList -n 127.0.0.1:22768", "elsewhere:22771")
	h.sh(neighbour + " produce Orders by-neighbour")
	h.await("podman exec mq peregrine consume Orders --raw", "by-host", "by-grpc", "by-neighbour")
	h.await("curl -sf 'http://localhost:22770/api/messages?topic=Orders'", "by-neighbour")
	h.await("podman exec mq curl -sf 'http://localhost:10920/api/messages?topic=Orders'", "by-neighbour")
}

// javaExampleTest returns the arguments with which Maven runs one test class of examples/java. It
// works on a copy, because other tests compile that project at the same time.
func javaExampleTest(t *testing.T, class string) []string {
	interop.Must(t, interop.FindPrograms("java", "mvn"))
	dir := t.TempDir()
	interop.Must(t, interop.RunProgram(interop.InRepository("examples", "java"), "cp", "-R", "pom.xml", "src", dir))
	return []string{"-B", "-f", dir + "/pom.xml", "-Dtest=" + class, "-DargLine=-Duser.home=" + dir, "test"}
}

func requirePassed(t *testing.T, maven *exec.Cmd, tests string) {
	out, err := maven.CombinedOutput()
	if err != nil || !strings.Contains(string(out), "Tests run: "+tests+", Failures: 0, Errors: 0, Skipped: 0") {
		t.Fatalf("%v: %s", err, out)
	}
}

func TestJUnitExtension(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	maven := interop.Command(t.TempDir(), "mvn", javaExampleTest(t, "BinaryTest")...)
	maven.Env = append(maven.Env, "PEREGRINE_BIN="+interop.PeregrineBinary(t))
	requirePassed(t, maven, "4")
}

// testTestcontainersClass runs Maven where it can download, and only the tests' JVM where the ports
// are published.
func testTestcontainersClass(h containerHost) {
	h.sh(`mkdir -p jvm/bin; printf '#!/bin/sh\nexec nsenter --net=%s java "$@"\n' ` + h.netns + ` > jvm/bin/java; chmod +x jvm/bin/java`)
	maven := interop.Command(h.dir, "mvn", append(javaExampleTest(h.T, "ContainerTest"), "-Djvm="+h.dir+"/jvm/bin/java")...)
	maven.Env = append(maven.Env, "DOCKER_HOST=unix://"+h.dir+"/api.sock", "PEREGRINE_IMAGE=localhost/peregrine",
		"TESTCONTAINERS_RYUK_DISABLED=true", "TESTCONTAINERS_CHECKS_DISABLE=true", "TESTCONTAINERS_HOST_OVERRIDE=localhost")
	requirePassed(h.T, maven, "3")
}
