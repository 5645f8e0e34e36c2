//go:build integration

package clients

import (
	"maps"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

func withPropertyFilter(s interop.BrokerConfig) interop.BrokerConfig {
	values := map[string]string{"enablePropertyFilter": "true"}
	maps.Copy(values, s.Values)
	return interop.BrokerConfig{Name: s.Name, Values: values}
}

// The scenario has its own broker, because config-check needs SQL92 to be disabled.
func TestSQL92Consumers(t *testing.T) {
	t.Parallel()
	configs := interop.BrokerConfigs()
	for _, version := range testutil.Scale([]string{"5.5.0"}, []string{"5.5.0", "4.9.4"}) {
		c := interop.JavaClient(version, interop.Need(t, "sql92", func() (string, error) { return interop.Tools.ClientClassPath(version) }))
		t.Run(c.Name, func(t *testing.T) {
			runScenarios(t, c, interop.StartBroker(t, withPropertyFilter(configs[len(configs)-1]), true), nil, "sql92")
		})
	}
}
