//go:build full

package interop

import (
	"slices"
	"testing"
)

// A Spring Boot application sends timed messages to a listener with an SQL92 selector.
func TestSpringBootStarter(t *testing.T) {
	t.Parallel()
	classPath := need(t, "spring", bed.tools.SpringClassPath)
	broker := startBroker(t, withPropertyFilter(brokerConfigs()[0]), true)
	if err := createTopic(broker.Addr(), "orders", 4); err != nil {
		t.Fatal(err)
	}
	r := client{"spring", func(dir string, _ ...string) (string, []string) {
		return "java", append(shortLivedJVM("512m"), "-Duser.home="+dir, "-cp", classPath, "peregrine.spring.Application",
			"--rocketmq.name-server="+broker.NameServer(), "--rocketmq.producer.group=shop",
			"--rocketmq.producer.send-message-timeout=20000")
	}}.start(t, broker, newRun())
	r.finish()
	events := r.Of("spring")
	reportProblems(t, checkCompleted(events))
	due := map[string]int64{}
	for _, e := range named(events, "due") {
		due[e.Name] = e.AtMs
	}
	var got []string
	for _, e := range named(events, "got") {
		// Apache rounds delivery times down to timerPrecisionMs.
		if got = append(got, e.Name); e.AtMs < due[e.Name] && !bed.apache {
			t.Errorf("%s arrived %d ms early", e.Name, due[e.Name]-e.AtMs)
		}
	}
	slices.Sort(got)
	if want := []string{"at-500", "millis-500", "plain-500", "seconds-500"}; !slices.Equal(got, want) {
		t.Errorf("received %q, want %q", got, want)
	}
	r.logOnFailure()
}
