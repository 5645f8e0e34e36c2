//go:build full

package faults

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// client is a client library with the address that its application is given.
type client struct {
	name, program string
	// address is repeated for each node if it contains %s, which stands for the name of the node,
	// or %i, which stands for its IP address.
	address string
}

var (
	java4 = client{"java4", "java4", "%s:9876"}
	java5 = client{"java5", "java5", "%s:9876"}
	goV2  = client{"go", "go", "http://%s:9876"} // it takes a host name only with that prefix
	cpp   = client{"cpp", "cpp", "%s:9876"}

	// usualClients have the addresses that an application of Apache RocketMQ already has.
	usualClients = []client{
		java4, java5, goV2, cpp,
		{"grpc-java", "grpc-java", "mq:8081"},
		{"grpc-go", "grpc-go", "mq:8081"},
		{"grpc-node", "grpc-node", "mq:8081"},
		{"grpc-python", "grpc-python", "mq:8081"},
	}
	// advisedClients have the endpoints that docs/operate/client-failover.md advises for three
	// nodes without a load balancer.
	advisedClients = []client{
		{"grpc-node-10911", "grpc-node", "broker-a:10911"},
		{"grpc-java-10911", "grpc-java", "broker-a:10911"},
		{"grpc-go-10911", "grpc-go", "%i:10911"},
		{"grpc-python-10911", "grpc-python", "broker-a:10911"},
	}
	// someAdvisedClients adds one client with a name, and one with a list of addresses. All the
	// advisedClients would need too much CPU in every cell.
	someAdvisedClients = slices.Concat(usualClients, []client{advisedClients[0], {"grpc-java-list", "grpc-java", "%s:8081"}})
	allClients         = slices.Concat(usualClients, advisedClients)
	// clientsOfTwoBrokers gives the SDK for Go its advised endpoint. With mq:8081, its producer can
	// wait for a dead master until that returns, as the same page warns: each send dials the dead
	// address for 5 s, and a query of the route has only 3 s, including its wait for that dial.
	clientsOfTwoBrokers = slices.Concat(usualClients[:5], usualClients[6:], advisedClients[2:3])
	// balancedClients use the load balancer.
	balancedClients = []client{
		{"grpc-java", "grpc-java", "clients:8081"},
		{"grpc-go", "grpc-go", "clients:8081"},
		{"grpc-node", "grpc-node", "clients:8081"},
		{"grpc-python", "grpc-python", "clients:8081"},
	}
	// tlsClients leaves out the Remoting clients for Go and C++, whose releases have no TLS.
	tlsClients = slices.Concat([]client{java4, java5}, advisedClients)
)

// buildApplications builds every application in advance, so that no build stalls a running test.
func buildApplications(t *testing.T) {
	for _, c := range usualClients {
		interop.Application(t, c.program)
	}
}

// application is the running application of a client; see the package comment.
type application struct {
	*interop.ClientProcess
	groups    []*group
	producers []producer
}

// producer is a producer of one application.
type producer struct {
	name, topic string
	source      string // the field "s" of its events
}

// group is a consumer group of one application.
type group struct {
	name, topic string
	members     int       // that the application has been told to start
	began       time.Time // when it was told to start the first member
}

func (c *cluster) startApplication(of client) *application {
	address := of.address
	if strings.Contains(address, "%") {
		address = c.list(address)
	}
	p := &interop.ClientProcess{Transcript: interop.NewTranscript(), T: c.t, Name: of.name, Dir: interop.LogDir(c.t, of.name)}
	events, err := os.Create(filepath.Join(p.Dir, "events.log"))
	interop.Must(c.t, err)
	c.t.Cleanup(func() { events.Close() })
	record := func(line []byte) {
		p.AddLine(line)
		fmt.Fprintf(events, "%s %s\n", time.Now().Format(time.TimeOnly), line)
	}
	launcher := slices.Concat(limitCPU(c.t, of), c.launcher(c.clients, "clients"), c.asApplication())
	line := slices.Concat(launcher, interop.Application(c.t, of.program), []string{address})
	p.Process, err = interop.StartProcess(of.name, filepath.Join(p.Dir, "client.log"), interop.Command(p.Dir, line[0], line[1:]...), record)
	interop.Must(c.t, err)
	c.t.Cleanup(p.Process.Kill)
	a := &application{ClientProcess: p, producers: []producer{{name: of.name + "_producer", topic: "sends", source: "producer"}}}
	interop.Await(c.t, "a send of "+of.name, func() error { return a.checkSent(a.producers[0], time.Time{}) })
	return a
}

// limitCPU returns a command that runs an application with a limited share of the CPU. While their
// broker is gone, some clients repeat their requests without any pause, and the C++ client does so
// on dozens of threads. They would starve the brokers, which in real life have machines of their
// own.
func limitCPU(t *testing.T, of client) []string {
	dirs := interop.NewCgroups(t, func(hierarchy string) bool { return slices.Contains(strings.Split(hierarchy, ","), "cpu") })
	if len(dirs) == 0 {
		// In cgroup v2, the child of a cgroup with processes cannot have a limit.
		return []string{"nice", "-n", "15"}
	}
	interop.Must(t, os.WriteFile(filepath.Join(dirs[0], "cpu.shares"), []byte("256"), 0))
	if of.program == "cpp" {
		const tenthOfACore = "10000" // microseconds in each period of 100 ms
		interop.Must(t, os.WriteFile(filepath.Join(dirs[0], "cpu.cfs_quota_us"), []byte(tenthOfACore), 0))
	}
	return []string{"sh", "-c", `echo $$ >"$0" && exec "$@"`, filepath.Join(dirs[0], "cgroup.procs")}
}

func groupName(client, role, topic string) string { return client + "_" + topic + "_" + role }

// addMember starts a consumer in the application's group for a role and a topic.
func (a *application) addMember(role, topic string) {
	name := groupName(a.Name, role, topic)
	i := slices.IndexFunc(a.groups, func(g *group) bool { return g.name == name })
	if i < 0 {
		i = len(a.groups)
		a.groups = append(a.groups, &group{name: name, topic: topic, began: time.Now()})
	}
	a.groups[i].members++
	// This fails only if the application has crashed, which the checks at the end report.
	_ = a.Process.WriteLine(name + " " + topic)
}

// addProducer starts a further producer.
func (a *application) addProducer(topic string) {
	name := groupName(a.Name, "producer", topic)
	a.producers = append(a.producers, producer{name: name, topic: topic, source: name})
	_ = a.Process.WriteLine(name + " " + topic) // as in addMember
}

// readCppLog returns an empty result for any other client than cpp.
func (a *application) readCppLog() *cppLog {
	var text strings.Builder
	files, _ := filepath.Glob(filepath.Join(a.Dir, "logs", "rocketmq-cpp", "*"))
	for _, file := range files {
		content, _ := os.ReadFile(file) // the client may just have rotated the file
		text.Write(content)
	}
	return parseCppLog(text.String(), func(group string) string { return strings.Split(group+"_", "_")[1] })
}

func (a *application) usesGRPC() bool { return strings.HasPrefix(a.Name, "grpc-") }

// lastError returns the latest error of a group, or of the source of a producer.
func (a *application) lastError(name string) string {
	failed := interop.OfKind(a.Of(name), "retry")
	if len(failed) == 0 {
		return "none"
	}
	return fmt.Sprintf("%.300s", failed[len(failed)-1].Error)
}

// checkSent returns an error unless a producer has sent a message after a time.
func (a *application) checkSent(p producer, from time.Time) error {
	hasSent := slices.ContainsFunc(a.Of(p.source), func(e interop.Event) bool { return e.E == "sent" && e.AtMs > from.UnixMilli() })
	return interop.Unless(hasSent, "%s does not send; its last error: %s", p.name, a.lastError(p.source))
}
