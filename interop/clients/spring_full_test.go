//go:build full

package clients

import (
	"path/filepath"
	"slices"
	"testing"

	"peregrine/interop"
)

// A Spring Boot application sends timed messages to a listener with an SQL92 selector.
func TestSpringBootStarter(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "spring", interop.Tools.SpringClassPath)
	broker := interop.StartBroker(t, withPropertyFilter(interop.BrokerConfigs()[0]), true)
	if err := interop.CreateTopic(broker.Addr(), "orders", 4); err != nil {
		t.Fatal(err)
	}
	springLog := filepath.Join(t.TempDir(), "spring.log")
	r := interop.Client{Name: "spring", Command: func(dir string, _ ...string) (string, []string) {
		return "java", append(interop.ShortLivedJVM("512m"), "-Duser.home="+dir, "-cp", classPath, "peregrine.spring.Application",
			"--rocketmq.name-server="+broker.NameServer(), "--rocketmq.producer.group=shop",
			"--rocketmq.producer.send-message-timeout=20000", "--logging.file.name="+springLog)
	}}.Start(t, broker, interop.NewRun())
	r.Finish()
	events := r.Of("spring")
	interop.ReportProblems(t, interop.CheckCompleted(events))
	due := map[string]int64{}
	for _, e := range interop.OfKind(events, "due") {
		due[e.Name] = e.AtMs
	}
	var got []string
	for _, e := range interop.OfKind(events, "got") {
		// Apache rounds delivery times down to timerPrecisionMs.
		if got = append(got, e.Name); e.AtMs < due[e.Name] && !interop.AgainstApache {
			t.Errorf("%s arrived %d ms early", e.Name, due[e.Name]-e.AtMs)
		}
	}
	slices.Sort(got)
	if want := []string{"at-500", "millis-500", "plain-500", "seconds-500"}; !slices.Equal(got, want) {
		t.Errorf("received %q, want %q", got, want)
	}
	r.LogOnFailure()
	if t.Failed() {
		t.Log(interop.LogTail(springLog)) // only this file says why the application did not start
	}
}
