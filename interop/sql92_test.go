//go:build integration

package interop

import (
	"maps"
	"testing"

	"peregrine/internal/testutil"
)

func withPropertyFilter(s settings) settings {
	values := map[string]string{"enablePropertyFilter": "true"}
	maps.Copy(values, s.values)
	return settings{s.name, values}
}

// The scenario has its own broker, because config-check needs SQL92 to be disabled.
func TestSQL92Consumers(t *testing.T) {
	t.Parallel()
	configs := brokerConfigs()
	for _, version := range testutil.Scale([]string{"5.5.0"}, []string{"5.5.0", "4.9.4"}) {
		c := javaClient(version, need(t, "sql92", func() (string, error) { return bed.tools.ClientClassPath(version) }))
		t.Run(c.name, func(t *testing.T) {
			runScenarios(t, c, startBroker(t, withPropertyFilter(configs[len(configs)-1]), true), nil, "sql92")
		})
	}
}
