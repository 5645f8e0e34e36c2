//go:build integration

package clients

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// An unmodified push consumer pops when mqadmin says so, gets its retries, and keeps its progress
// when it is switched back to pulling.
func TestJavaPushConsumerInPopMode(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "pop", func() (string, error) { return interop.Tools.ClientClassPath("5.5.0") })
	javaSlots <- struct{}{}
	defer func() { <-javaSlots }()
	broker, run := interop.StartBroker(t, interop.BrokerConfigs()[0], false), interop.NewRun()
	topic, group := "pop-t-"+run, "G-pop-g-"+run
	tools, err := interop.StartMqadmin(classPath, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer tools.Close()
	admin := func(want string, arguments ...string) {
		t.Helper()
		if err := interop.Retry(30*time.Second, func() error {
			out, stderr, err := tools.Run(append(arguments, "-n", broker.NameServer())...)
			if err == nil && !regexp.MustCompile(want).MatchString(out) {
				err = fmt.Errorf("mqadmin %v: want %s in\n%s%s", arguments, want, out, stderr)
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
	}
	admin("success", "updateTopic", "-b", broker.Addr(), "-t", topic, "-r", "4", "-w", "4")
	admin("success", "setConsumeMode", "-b", broker.Addr(), "-t", topic, "-g", group, "-m", "POP")
	r := interop.JavaClient("5.5.0", classPath).Start(t, broker, run, "pop")
	defer r.LogOnFailure()
	r.AwaitReady("pop")
	admin(`(?s)%RETRY%G-pop-g-.*_pop.*Diff Total: 0\s`, "consumerProgress", "-g", group)
	admin("success", "setConsumeMode", "-b", broker.Addr(), "-t", topic, "-g", group, "-m", "PULL")
	if err := r.Process.WriteLine("continue"); err != nil {
		t.Fatal(err)
	}
	r.Finish()
	events := r.Of("pop")
	interop.ReportProblems(t, interop.CheckCompleted(events))
	deliveries, last := map[string]string{}, map[string]int64{}
	for _, e := range events {
		if e.E != "got" {
			continue
		}
		deliveries[e.ID] += fmt.Sprintf("%s %s %d %v;", e.Topic, e.SHA256, e.Again, e.By == "pull")
		if e.Again > 0 && e.AtMs < last[e.ID]+999 {
			t.Errorf("message %d was retried after %d ms", e.Flag, e.AtMs-last[e.ID])
		}
		last[e.ID] = e.AtMs
	}
	for _, e := range events {
		if e.E != "sent" {
			continue
		}
		var want strings.Builder
		for again := 0; again == 0 || e.Flag%10 == 0 && again <= 2; again++ {
			fmt.Fprintf(&want, "%s %s %d %v;", topic, e.SHA256, again, e.Flag > 100)
		}
		if deliveries[e.ID] != want.String() {
			t.Errorf("message %d: deliveries %s, want %s", e.Flag, deliveries[e.ID], &want)
		}
	}
	if len(deliveries) != 109 {
		t.Errorf("%d messages were delivered", len(deliveries))
	}
}
