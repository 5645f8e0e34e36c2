package interop

import (
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// The check*_test.go files violate each rule once, to show that the checkers detect it.

func queueAndOffset(queue int, offset int64) (*int, *int64) { return &queue, &offset }

func pair(id string, queue int, offset int64) (sent, got Event) {
	q, o := queueAndOffset(queue, offset)
	sent = Event{E: "sent", How: "sync", Status: "SEND_OK", Topic: "T", ID: id, OffsetID: "off-" + id, Queue: q, Offset: o,
		SHA256:    "sha-" + id,
		SizeBytes: 3, Tag: "t", Keys: "k", Props: map[string]string{"名": "值"}}
	got = sent
	got.E, got.By = "got", "A"
	got.Props = map[string]string{"名": "值"}
	return sent, got
}

func rejects(t *testing.T, what, because string, found Problems) {
	t.Helper()
	if !strings.Contains(strings.Join(found, "\n"), because) {
		t.Errorf("%s: want a problem with %q, got %q", what, because, found)
	}
}

func accepts(t *testing.T, what string, found Problems) {
	t.Helper()
	if len(found) > 0 {
		t.Errorf("%s: %q", what, found)
	}
}

func TestCheckExactlyOnce(t *testing.T) {
	s0, g0 := pair("a", 0, 0)
	s1, g1 := pair("b", 0, 1)
	_, unknown := pair("c", 0, 2)
	sent := []Event{s0, s1}
	accepts(t, "all there", checkExactlyOnce(sent, []Event{g1, g0}))
	rejects(t, "one lost", "1 lost", checkExactlyOnce(sent, []Event{g0}))
	rejects(t, "one twice", "2 times", checkExactlyOnce(sent, []Event{g0, g1, g1}))
	rejects(t, "one too many", "was not sent", checkExactlyOnce(sent, []Event{g0, g1, unknown}))
	accepts(t, "repeats allowed", checkAtLeastOnce(sent, []Event{g0, g1, g1}))
	rejects(t, "loss not allowed", "lost", checkAtLeastOnce(sent, []Event{g1, g1}))
}

func TestCheckContent(t *testing.T) {
	for what, change := range map[string]func(*Event){
		"body":       func(e *Event) { e.SHA256 = "other" },
		"keys":       func(e *Event) { e.Keys = "" },
		"flag":       func(e *Event) { e.Flag = 1 },
		"properties": func(e *Event) { e.Props["名"] = "value" },
		"topic":      func(e *Event) { e.Topic = "other" },
		"offset":     func(e *Event) { e.Queue, e.Offset = queueAndOffset(0, 9) },
	} {
		sent, got := pair("a", 0, 0)
		change(&got)
		rejects(t, what, what, checkContent([]Event{sent}, []Event{got}))
	}
	oneway, got := pair("a", 0, 0)
	oneway.OffsetID, oneway.Queue, oneway.Offset = "", nil, nil
	accepts(t, "a one-way send knows only its own id", checkContent([]Event{oneway}, []Event{got}))
	sent, got := pair("", 0, 0)
	got.ID = "made by the broker"
	accepts(t, "a client without ids of its own", checkContent([]Event{sent}, []Event{got}))
}

func TestCheckGapsAndAssignment(t *testing.T) {
	_, g0 := pair("a", 0, 0)
	_, g1 := pair("b", 0, 1)
	_, g2 := pair("c", 0, 2)
	accepts(t, "whole queue", checkNoGaps([]Event{g2, g0, g1}))
	rejects(t, "hole", "offset 2, want 1", checkNoGaps([]Event{g0, g2}))
	rejects(t, "repeat", "offset 1, want 2", checkNoGaps([]Event{g0, g1, g1}))
	accepts(t, "duplicates ignored", checkNoGapsDeduplicated([]Event{g0, g1, g1, g2}))

	share := func(by string, ms int64, queues ...int) Event {
		return Event{E: "assigned", When: "both", By: by, Ms: ms, Queues: queues}
	}
	accepts(t, "averaged", checkAssignment([]Event{share("A", 3, 0, 1), share("B", 3, 2, 3)}, "both", 2, 100, "A", "B"))
	rejects(t, "overlap", "held by", checkAssignment([]Event{share("A", 3, 0, 1), share("B", 3, 1, 2)}, "both", 2, 100, "A", "B"))
	rejects(t, "unequal", "2 expected", checkAssignment([]Event{share("A", 3, 0, 1, 2), share("B", 3, 3)}, "both", 2, 100, "A", "B"))
	rejects(t, "never", "-1", checkAssignment([]Event{share("A", -1), share("B", -1)}, "both", 2, 100, "A", "B"))
	rejects(t, "late", "at most 100", checkAssignment([]Event{share("A", 101, 0, 1), share("B", 3, 2, 3)}, "both", 2, 100, "A", "B"))
}

func TestCheckOversizeRejected(t *testing.T) {
	_, g0 := pair("a", 0, 0)
	_, g1 := pair("b", 0, 1)
	g0.Born, g1.Born = "127.0.0.1:5", "127.0.0.1:5"
	rejection := Event{E: "refused", Code: 13, Remark: "limit 4096, size 4097", Limit: 4096, SizeBytes: 4097}
	accepts(t, "valid", checkOversizeRejected([]Event{rejection, g0, g1}, Expectation{SizeInRemark: true}))
	vague := rejection
	vague.Remark = "too large"
	rejects(t, "vague", "limit 4096", checkOversizeRejected([]Event{vague, g0, g1}, Expectation{}))
	wrong := rejection
	wrong.Code = 1
	rejects(t, "code", "want 13", checkOversizeRejected([]Event{wrong, g0, g1}, Expectation{}))
	rejects(t, "accepted", "0 rejections", checkOversizeRejected([]Event{g0, g1}, Expectation{}))
	g1.Born = "127.0.0.1:6"
	rejects(t, "reconnected", "closed the connection", checkOversizeRejected([]Event{rejection, g0, g1}, Expectation{}))
}

func TestCheckSearches(t *testing.T) {
	_, g0 := pair("a", 0, 0)
	_, g1 := pair("b", 0, 1)
	g0.StoredMs, g1.StoredMs = 100, 200
	search := func(time, offset int64) Event {
		q, o := queueAndOffset(0, offset)
		return Event{E: "search", Queue: q, Offset: o, TimeMs: time}
	}
	valid := []Event{search(0, 0), search(100, 0), search(101, 1), search(200, 1), search(201, 2)}
	accepts(t, "valid", checkSearches(valid, []Event{g0, g1}))
	valid[2] = search(101, 0)
	rejects(t, "rounded down", "want 1", checkSearches(valid, []Event{g0, g1}))
}

func TestEmptyTranscriptFails(t *testing.T) {
	for _, scenario := range append([]string{"unheard-of"}, ScenariosOf("java-5.5.0")...) {
		if len(CheckScenario(scenario, nil, Expectation{})) == 0 {
			t.Errorf("scenario %s passes without a single event", scenario)
		}
	}
	rejects(t, "exchange", "did not complete", CheckExchange(map[string][]Event{"go": nil}))
	rejects(t, "restart", "did not complete", CheckRestart(nil, nil))
	rejects(t, "survive", "did not complete", CheckSurvive(nil, true))
}

func TestKillReachesTheWholeGroup(t *testing.T) {
	pids := make(chan string, 1)
	p, err := StartProcess("sh", filepath.Join(t.TempDir(), "log"), exec.Command("sh", "-c", "sleep 60 & echo $!; wait"),
		func(line []byte) {
			pids <- string(line)
		})
	if err != nil {
		t.Fatal(err)
	}
	grandchild := <-pids
	p.Kill()
	deadline := time.Now().Add(5 * time.Second)
	for exec.Command("sh", "-c", "kill -0 "+grandchild).Run() == nil {
		if time.Now().After(deadline) {
			t.Fatalf("process %s is still running", grandchild)
		}
	}
	if p.ExitCode() != -1 {
		t.Errorf("exit code %d after a kill", p.ExitCode())
	}
	if err := p.Stop(syscall.SIGTERM, time.Second); err != nil {
		t.Errorf("stopping an exited process: %v", err)
	}
}

// The load generator's threads exit after each run, which must not kill children started from them.
func TestChildOutlivesStartingThread(t *testing.T) {
	children := make(chan *Process, 2)
	var locked sync.WaitGroup
	locked.Add(cap(children)) // forces one goroutine off the main thread, which never exits
	for range cap(children) {
		go func() { // returning while locked terminates the thread
			runtime.LockOSThread()
			locked.Done()
			locked.Wait()
			p, err := StartProcess("cat", filepath.Join(t.TempDir(), "log"), exec.Command("cat"), nil)
			if err != nil {
				t.Error(err)
			}
			children <- p
		}()
	}
	for range cap(children) {
		p := <-children
		select {
		case <-p.Exited():
			t.Errorf("child exited with code %d", p.ExitCode())
		case <-time.After(200 * time.Millisecond): // the kernel takes microseconds
		}
		p.Kill()
	}
}
