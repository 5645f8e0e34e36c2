package monitor

import (
	"fmt"

	"peregrine/internal/diagnosis"
	"peregrine/store"
)

// Describe says who holds how much of the log, what will come of that, and how to end it.
func Describe(h store.Hold) string {
	outcome := "at the present rate, sends do not stop"
	switch {
	case h.StopsSendsIn == 0:
		outcome = "the disk is full, so sends are rejected"
	case h.StopsSendsIn > 0:
		outcome = "at the present rate, sends stop in " + diagnosis.Duration(h.StopsSendsIn)
	case h.IsExpired:
		outcome = "its oldest messages have expired, and will be deleted if the disk fills"
	}
	return fmt.Sprintf("%s holds %s of messages, beginning with a message of topic %s; %s; %s",
		h.Holder(), diagnosis.Bytes(h.Bytes), h.Topic, outcome, h.Remedy())
}

func (d *examination) checkHold() {
	for _, h := range d.o.Store.Retention().Holds {
		if h.Group == d.Name() && h.NeedsAttention() {
			d.add(diagnosis.Finding{Cause: diagnosis.HoldsLog, Topic: h.Topic, Text: "The " + Describe(h) + "."})
		}
	}
}
