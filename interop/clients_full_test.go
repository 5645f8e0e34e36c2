//go:build full

package interop

import (
	"fmt"
	"testing"
)

func TestJavaClient494(t *testing.T) { javaSuite(t, "4.9.4") }

func TestMqadmin494(t *testing.T) { mqadminSuite(t, "4.9.4") }

func TestNodeClient(t *testing.T) {
	t.Parallel()
	scriptSuite(t, nodeClient(need(t, "node", bed.tools.NodeProgram)))
}

func TestPythonClient(t *testing.T) {
	t.Parallel()
	scriptSuite(t, pythonClient(need(t, "python", bed.tools.PythonProgram)))
}

// scriptSuite creates the topics in advance. With either broker, the first send to a topic without
// a route fails in the Node client, and sometimes in the Python client.
func scriptSuite(t *testing.T, c client) {
	for _, s := range brokerConfigs() {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			broker := startBroker(t, s, false)
			run := newRun()
			scenarios := scenariosOf(c.name)
			for _, scenario := range scenarios {
				if err := createTopic(broker.Addr(), fmt.Sprintf("%s-t-%s", scenario, run), 4); err != nil {
					t.Fatal(err)
				}
			}
			r := c.start(t, broker, run, scenarios...)
			r.finish()
			for _, scenario := range scenarios {
				t.Run(scenario, func(t *testing.T) { validate(t, c.name, scenario, r.Of(scenario)) })
			}
			r.logOnFailure()
		})
	}
}

// Clients with both header encodings share a topic, and each receives all messages unchanged.
func TestClientsReadEachOther(t *testing.T) {
	t.Parallel()
	const suite = "exchange"
	old := need(t, suite, func() (string, error) { return bed.tools.ClientClassPath("4.9.4") })
	current := need(t, suite, func() (string, error) { return bed.tools.ClientClassPath("5.5.0") })
	binary := need(t, suite, func() (string, error) { return bed.tools.GoClient(bed.dir) })
	script := need(t, suite, bed.tools.NodeProgram)
	clients := map[string]client{
		"old-json":       javaClient("4.9.4", old),
		"old-binary":     javaClient("4.9.4", old, "-Drocketmq.serialize.type=ROCKETMQ"),
		"current-json":   javaClient("5.5.0", current),
		"current-binary": javaClient("5.5.0", current, "-Drocketmq.serialize.type=ROCKETMQ"),
		"go":             goClient(binary),
		"node":           nodeClient(script),
	}
	for _, s := range brokerConfigs() {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			broker := startBroker(t, s, false)
			run := newRun()
			if err := createTopic(broker.Addr(), "exchange-"+run, 6); err != nil {
				t.Fatal(err)
			}
			processes := map[string]*clientProcess{}
			for name, c := range clients {
				processes[name] = c.start(t, broker, run, "self="+name, fmt.Sprintf("peers=%d", len(clients)), "exchange")
			}
			transcripts := map[string][]Event{}
			for name, r := range processes {
				r.finish()
				transcripts[name] = r.Of("exchange")
			}
			reportProblems(t, checkExchange(transcripts))
			for _, r := range processes {
				r.logOnFailure()
			}
		})
	}
}
