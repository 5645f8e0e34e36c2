//go:build full

package cluster

import (
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// A consumer that restarts repeats what it has not committed. The Remoting client commits every
// 5 s, and the broker logs the offsets within another second. The SDK acknowledges each message.
var repeatWindows = map[string]time.Duration{"remoting": 7 * time.Second, "grpc": 2 * time.Second}

// All topics but one are deleted while the Java clients keep running, and are then restored. This
// does not run beside other tests, because it judges how long the sends to that one topic take.
func TestDeletedTopicsComeBackUnderJavaClients(t *testing.T) {
	k := interop.StartLockedDown(t, 3)
	s := startClientsOfMembers(k)
	deleted := []string{"timer", "fifo", "transaction"}
	runOnce(k, "backup saved")
	time.Sleep(10 * time.Second)
	// One group has a backlog at the deletion.
	interop.Must(t, s.Process.WriteLine("leave"))
	s.Await("the consumer's end", func(h interop.SteadyHistory) (found interop.Problems) {
		if len(interop.OfKind(h, "left")) == 0 {
			found.Addf("it is still there")
		}
		return found
	})
	time.Sleep(2 * time.Second)

	deletion := time.Now()
	for _, topic := range deleted {
		runOnce(k, "topic delete --yes "+topic)
	}
	runOnce(k, "backup saved")
	time.Sleep(4 * time.Second) // some timers become due, and others are still pending
	for _, topic := range deleted {
		runOnce(k, "topic restore --yes --from saved "+topic)
	}
	interop.Must(t, s.Process.WriteLine("join"))
	s.AwaitSends()
	h := s.Finish()

	for _, topic := range deleted {
		checkStoredOnce(t, h, topic, runOnce(k, "consume --from beginning --raw "+topic+" | xargs"))
	}
	checkRepeats(t, h, deletion)
	plain := interop.SteadyHistory(interop.Where(h, func(e interop.Event) bool { return strings.Contains(e.ID, "/plain/") }))
	interop.ReportProblems(t, plain.CheckSends(s.Began, interop.PlannedSendMax))
	for client := range repeatWindows {
		if e, took := plain.SlowestDelivery(client, s.Began); took > interop.PlannedSendMax {
			t.Errorf("%s has got %s after %v", client, e.ID, took)
		}
	}

	// The slaves have the topics too.
	master := k.AwaitInSync()
	before := runOnce(k, "consume timer --from beginning --raw | sort | cksum")
	master.Kill()
	k.Run("consume timer --from beginning --raw | sort | cksum", before)
}

func TestTopicRestoreGoesOnAfterAFailover(t *testing.T) {
	t.Parallel()
	k := interop.StartLockedDown(t, 3)
	const contents = "consume orders --from beginning --template '{{.queue}} {{.offset}} {{.id}}' | sort | cksum"
	runOnce(k, "backup saved")
	runOnce(k, "produce orders --spread --count 1000 $(printf %0100000d 0) >/dev/null")
	time.Sleep(time.Second) // a generation counts from the next whole second
	before := runOnce(k, contents)
	runOnce(k, "topic delete --yes orders")
	runOnce(k, "backup saved --rate unlimited")

	master := k.AwaitInSync()
	began, err := master.LogEnd()
	interop.Must(t, err)
	var output strings.Builder
	const restore = `. ./admin.env && exec "$0" topic restore orders --from saved --yes`
	cmd := interop.Command(k.Dir, "sh", "-c", restore, interop.PeregrineBinary(t))
	cmd.Stderr = &output
	interop.Must(t, cmd.Start())
	interop.Await(t, "the first messages", func() error {
		end, err := master.LogEnd()
		return interop.Unless(end > began+1<<20, "the log ends at %d: %v", end, err)
	})
	master.Kill()
	if err := cmd.Wait(); err != nil || !strings.Contains(output.String(), "waiting: ") {
		t.Fatalf("the command must wait for the new master and succeed: %v\n%s", err, &output)
	}
	k.Run(contents, before)
}

// checkStoredOnce requires that a topic has each acknowledged message, and none of them twice.
func checkStoredOnce(t *testing.T, h interop.SteadyHistory, topic, bodies string) {
	stored := map[string]int{}
	for body := range strings.FieldsSeq(bodies) {
		stored[body]++
	}
	for _, e := range interop.OfKind(h, "sent") {
		isDelivered := e.Error == "" && e.Tag != "rollback" && e.Tag != "recall"
		if strings.HasSuffix(e.By, "/"+topic) && isDelivered && stored[e.ID] != 1 {
			t.Errorf("%s (%s), sent at %s, is stored %d times", e.ID, e.Tag, interop.TimeOfDay(e.AtMs), stored[e.ID])
		}
	}
}

// checkRepeats allows a second delivery only of a deleted topic's message, and only if the first
// delivery was shortly before the deletion.
func checkRepeats(t *testing.T, h interop.SteadyHistory, deletion time.Time) {
	for client, window := range repeatWindows {
		first := h.FirstDeliveries(client)
		for i, e := range h {
			if e.E != "got" || e.By != client || first[e.ID] == i {
				continue
			}
			if at := h[first[e.ID]].AtMs; at < deletion.Add(-window).UnixMilli() || strings.Contains(e.ID, "/plain/") {
				t.Errorf("%s has got %s at %s, and again at %s", client, e.ID, interop.TimeOfDay(at), interop.TimeOfDay(e.AtMs))
			}
		}
	}
}
