//go:build integration

package clients

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

func nodeClient(script string) interop.Client {
	return interop.Client{Name: "node", Command: func(_ string, arguments ...string) (string, []string) {
		return "node", append([]string{script}, arguments...)
	}}
}

func pythonClient(script string) interop.Client {
	return interop.Client{Name: "python", Command: func(_ string, arguments ...string) (string, []string) {
		if interop.AgainstApache {
			arguments = append([]string{"batch=whole"}, arguments...)
		}
		return interop.VenvPython(filepath.Dir(script)), append([]string{script}, arguments...)
	}}
}

func expectation() interop.Expectation {
	return interop.Expectation{SizeInRemark: !interop.AgainstApache, BatchOne: !interop.AgainstApache}
}

// validate checks a scenario and records the outcome for the matrix.
func validate(t *testing.T, client, scenario string, events []interop.Event) {
	t.Helper()
	interop.ReportProblems(t, interop.CheckScenario(scenario, events, expectation()))
	interop.RecordOutcome(scenario, client, !t.Failed())
}

// runScenarios runs the scenarios in one client process and validates each in a subtest.
func runScenarios(t *testing.T, c interop.Client, broker interop.Broker, options []string, scenarios ...string) {
	t.Helper()
	if chosen := os.Getenv("INTEROP_SCENARIOS"); chosen != "" {
		scenarios = slices.DeleteFunc(slices.Clone(scenarios), func(name string) bool {
			return !slices.Contains(strings.Split(chosen, ","), name)
		})
	}
	r := c.Start(t, broker, interop.NewRun(), append(options, scenarios...)...)
	r.Finish()
	for _, scenario := range scenarios {
		t.Run(scenario, func(t *testing.T) { validate(t, c.Name, scenario, r.Of(scenario)) })
	}
	r.LogOnFailure()
}

// javaAndGoClients returns Java 5.5.0, Java 4.9.4 (in the full tier only) and Go, in that order.
func javaAndGoClients(t *testing.T, suite string) (clients []interop.Client) {
	t.Helper()
	for _, version := range testutil.Scale([]string{"5.5.0"}, []string{"5.5.0", "4.9.4"}) {
		classPath := interop.Need(t, suite, func() (string, error) { return interop.Tools.ClientClassPath(version) })
		clients = append(clients, interop.JavaClient(version, classPath))
	}
	return append(clients, interop.GoClient(interop.Need(t, suite, func() (string, error) {
		return interop.Tools.GoClient(interop.SuiteDir)
	})))
}
