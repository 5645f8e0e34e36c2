//go:build full

package clients

import (
	"fmt"
	"testing"

	"peregrine/interop"
)

func TestJavaClient494(t *testing.T) { javaSuite(t, "4.9.4") }

func TestMqadmin494(t *testing.T) { mqadminSuite(t, "4.9.4") }

func TestNodeClient(t *testing.T) {
	t.Parallel()
	scriptSuite(t, nodeClient(interop.Need(t, "node", interop.Tools.NodeProgram)))
}

func TestPythonClient(t *testing.T) {
	t.Parallel()
	scriptSuite(t, pythonClient(interop.Need(t, "python", interop.Tools.PythonProgram)))
}

// scriptSuite creates the topics in advance. With either broker, the first send to a topic without
// a route fails in the Node client, and sometimes in the Python client.
func scriptSuite(t *testing.T, c interop.Client) {
	for _, s := range interop.BrokerConfigs() {
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			broker := interop.StartBroker(t, s, false)
			run := interop.NewRun()
			scenarios := interop.ScenariosOf(c.Name)
			for _, scenario := range scenarios {
				if err := interop.CreateTopic(broker.Addr(), fmt.Sprintf("%s-t-%s", scenario, run), 4); err != nil {
					t.Fatal(err)
				}
			}
			r := c.Start(t, broker, run, scenarios...)
			r.Finish()
			for _, scenario := range scenarios {
				t.Run(scenario, func(t *testing.T) { validate(t, c.Name, scenario, r.Of(scenario)) })
			}
			r.LogOnFailure()
		})
	}
}

// Clients with both header encodings share a topic, and each receives all messages unchanged.
func TestClientsReadEachOther(t *testing.T) {
	t.Parallel()
	const suite = "exchange"
	old := interop.Need(t, suite, func() (string, error) { return interop.Tools.ClientClassPath("4.9.4") })
	current := interop.Need(t, suite, func() (string, error) { return interop.Tools.ClientClassPath("5.5.0") })
	binary := interop.Need(t, suite, func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) })
	script := interop.Need(t, suite, interop.Tools.NodeProgram)
	clients := map[string]interop.Client{
		"old-json":       interop.JavaClient("4.9.4", old),
		"old-binary":     interop.JavaClient("4.9.4", old, "-Drocketmq.serialize.type=ROCKETMQ"),
		"current-json":   interop.JavaClient("5.5.0", current),
		"current-binary": interop.JavaClient("5.5.0", current, "-Drocketmq.serialize.type=ROCKETMQ"),
		"go":             interop.GoClient(binary),
		"node":           nodeClient(script),
	}
	for _, s := range interop.BrokerConfigs() {
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			broker := interop.StartBroker(t, s, false)
			run := interop.NewRun()
			if err := interop.CreateTopic(broker.Addr(), "exchange-"+run, 6); err != nil {
				t.Fatal(err)
			}
			processes := map[string]*interop.ClientProcess{}
			for name, c := range clients {
				processes[name] = c.Start(t, broker, run, "self="+name, fmt.Sprintf("peers=%d", len(clients)), "exchange")
			}
			transcripts := map[string][]interop.Event{}
			for name, r := range processes {
				r.Finish()
				transcripts[name] = r.Of("exchange")
			}
			interop.ReportProblems(t, interop.CheckExchange(transcripts))
			for _, r := range processes {
				r.LogOnFailure()
			}
		})
	}
}
