package interop

import (
	"fmt"
	"slices"
	"testing"
)

// stream returns count messages in one queue, sent and delivered at time 1000.
func stream(count int, change func(i int, sent, got *Event)) (sent, got []Event) {
	for i := range count {
		s, g := pair(fmt.Sprint("m", i), 0, int64(i))
		s.Flag, g.Flag = i, i
		g.BornMs, g.StoredMs, g.AtMs = 1_000, 1_000, 1_000
		if change != nil {
			change(i, &s, &g)
		}
		sent, got = append(sent, s), append(got, g)
	}
	return sent, got
}

// mutated returns a copy of list with one event changed.
func mutated(list []Event, at int, change func(*Event)) []Event {
	list = slices.Clone(list)
	change(&list[at])
	return list
}

func TestCheckDelay(t *testing.T) {
	sent, got := stream(40, func(i int, sent, got *Event) {
		sent.Tag = fmt.Sprint("level", i%4)
		got.Tag = sent.Tag
		got.StoredMs = 1_000 + levelMs[sent.Tag]
		got.AtMs = got.StoredMs
	})
	accepts(t, "on time", checkDelay(sent, got))
	rejects(t, "before its time", "1 ms too early", checkDelay(sent, mutated(got, 2, func(e *Event) { e.AtMs-- })))
	rejects(t, "stored before its time", "1 ms too early", checkDelay(sent, mutated(got, 3, func(e *Event) { e.StoredMs-- })))
	rejects(t, "no level", `level "t"`, checkDelay(sent, mutated(got, 3, func(e *Event) { e.Tag = "t" })))
	rejects(t, "no time", "sent at 0", checkDelay(sent, mutated(got, 3, func(e *Event) { e.BornMs = 0 })))
	rejects(t, "another body", "body", checkDelay(sent, mutated(got, 3, func(e *Event) { e.SHA256 = "other" })))
	rejects(t, "twice", "2 times", checkDelay(sent, append(got, got[1])))
	rejects(t, "lost", "1 lost", checkDelay(sent, got[:39]))
	rejects(t, "too few", "40 expected", checkDelay(sent[:39], got[:39]))
}

// retryEvents returns the events of a successful "retry" scenario.
func retryEvents() (sent, got []Event) {
	sent, got = stream(60, func(i int, sent, got *Event) {
		if i%6 == 0 {
			sent.Tag, got.Tag = "fails", "fails"
		}
	})
	for again := 1; again <= 2; again++ {
		for _, event := range got[:60] {
			if event.Tag == "fails" {
				event.Origin, event.RetryOf, event.Again = event.OffsetID, "T", again
				event.OffsetID = fmt.Sprint("copy ", again, event.OffsetID)
				event.StoredMs += int64(again) * 1_000
				event.AtMs = event.StoredMs
				got = append(got, event)
			}
		}
	}
	return sent, got
}

func TestCheckRetry(t *testing.T) {
	sent, got := retryEvents()
	accepts(t, "valid", checkRetry(sent, got))
	const first, second = 60, 70 // indexes where each round of retries starts
	rejects(t, "a retry missing", "delivered 2 times, 3 expected", checkRetry(sent, got[:79]))
	rejects(t, "one more", "delivered 2 times, 1 expected", checkRetry(sent, append(slices.Clone(got), got[1])))
	rejects(t, "not counted", "has reconsume count 0", checkRetry(sent, mutated(got, first, func(e *Event) { e.Again = 0 })))
	rejects(t, "another origin", "comes from message",
		checkRetry(sent, mutated(got, second, func(e *Event) { e.Origin = got[first].OffsetID })))
	rejects(t, "no topic", `of topic ""`, checkRetry(sent, mutated(got, second, func(e *Event) { e.RetryOf = "" })))
	rejects(t, "early", "1 ms too early", checkRetry(sent, mutated(got, first, func(e *Event) { e.AtMs-- })))
	rejects(t, "another body", "body", checkRetry(sent, mutated(got, second, func(e *Event) { e.SHA256 = "other" })))
	rejects(t, "too few", "60 expected", checkRetry(nil, nil))
	blocked := append(append(slices.Clone(got[:59]), got[60:]...), got[59])
	rejects(t, "blocked", "waited for a message that failed", checkRetry(sent, blocked))
}

func TestCheckDeadLetter(t *testing.T) {
	sent, failed := stream(8, nil)
	var dead []Event
	for _, event := range failed[:8] {
		event.Origin, event.RetryOf, event.Again, event.OffsetID = event.OffsetID, "T", 1, "copy "+event.OffsetID
		event.StoredMs, event.AtMs = 2_000, 2_000
		failed = append(failed, event)
		event.Topic, event.OffsetID, event.By = "%DLQ%G", "letter "+event.OffsetID, "D"
		dead = append(dead, event)
	}
	accepts(t, "valid", checkDeadLetter(sent, failed, dead))
	for because, change := range map[string]func(*Event){
		"in queue 1":                     func(e *Event) { e.Queue, e.Offset = queueAndOffset(1, 0) },
		"topic %RETRY%G":                 func(e *Event) { e.Topic = "%RETRY%G" },
		`from message "copy off-m3"`:     func(e *Event) { e.Origin = "copy off-m3" },
		`of topic "%RETRY%G"`:            func(e *Event) { e.RetryOf = "%RETRY%G" },
		"a dead letter after 60000 ms":   func(e *Event) { e.StoredMs += 60_000 },
		"body of":                        func(e *Event) { e.SHA256 = "other" },
		"0 times among the dead letters": func(e *Event) { e.ID = "unknown" },
	} {
		rejects(t, because, because, checkDeadLetter(sent, failed, mutated(dead, 3, change)))
	}
	rejects(t, "lost", "0 times among", checkDeadLetter(sent, failed, dead[:7]))
	rejects(t, "twice", "2 times among", checkDeadLetter(sent, failed, append(slices.Clone(dead), dead[0])))
	rejects(t, "unknown", "9 dead letters",
		checkDeadLetter(sent, failed, append(slices.Clone(dead), mutated(dead, 0, func(e *Event) { e.ID = "x" })[0])))
	rejects(t, "a third delivery", "delivered 3 times", checkDeadLetter(sent, append(slices.Clone(failed), failed[9]), dead))
	rejects(t, "too few", "8 expected", checkDeadLetter(nil, nil, nil))
}

func TestCheckRequestReply(t *testing.T) {
	var valid []Event
	names := []string{"alone", "at once", "at once", "at once", "at once", "at once", "at once", "at once", "at once", "silent"}
	for i, name := range names {
		sum := fmt.Sprint("sum", i)
		valid = append(valid, Event{E: "request", Name: name, Flag: i, SHA256: sum, SizeBytes: 7},
			Event{E: "got", Flag: i, SHA256: sum, SizeBytes: 7})
		if name == "silent" {
			valid = append(valid, Event{E: "reply-timeout", Flag: i, Ms: 3_000, Limit: 3_000})
		} else {
			valid = append(valid, Event{E: "reply-sent", Flag: i, Status: "SEND_OK"}, Event{E: "reply", Flag: i, Remark: "reply to " + sum})
		}
	}
	at := func(name string, flag int) int {
		return slices.IndexFunc(valid, func(e Event) bool { return e.E == name && e.Flag == flag })
	}
	without := func(i int) []Event { return slices.Delete(slices.Clone(valid), i, i+1) }
	accepts(t, "valid", checkRequestReply(valid))
	rejects(t, "no reply", "request 3 for sum3", checkRequestReply(without(at("reply", 3))))
	rejects(t, "another's reply", "request 3 for sum3",
		checkRequestReply(mutated(valid, at("reply", 3), func(e *Event) { e.Remark = "reply to sum4" })))
	rejects(t, "two replies", "request 3 for sum3", checkRequestReply(append(slices.Clone(valid), valid[at("reply", 3)])))
	rejects(t, "reply failed", "got status",
		checkRequestReply(mutated(valid, at("reply-sent", 3), func(e *Event) { e.Status = "FLUSH_DISK_TIMEOUT" })))
	rejects(t, "reply not sent", "0 replies were sent", checkRequestReply(without(at("reply-sent", 3))))
	rejects(t, "request lost", "arrived 0 times", checkRequestReply(without(at("got", 3))))
	rejects(t, "request changed", "with another body", checkRequestReply(mutated(valid, at("got", 3), func(e *Event) { e.SHA256 = "x" })))
	rejects(t, "request not sent", "requests", checkRequestReply(without(at("request", 3))))
	rejects(t, "early timeout", "should time out",
		checkRequestReply(mutated(valid, at("reply-timeout", 9), func(e *Event) { e.Ms -= clockMs + 1 })))
	rejects(t, "no timeout", "should time out", checkRequestReply(without(at("reply-timeout", 9))))
	rejects(t, "unexpected reply", "should time out", checkRequestReply(append(slices.Clone(valid), Event{E: "reply", Flag: 9})))
}
