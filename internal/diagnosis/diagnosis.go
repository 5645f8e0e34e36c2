// Package diagnosis has the answer to the question why a consumer group does not keep up. Each
// master computes a Report for its broker name in package monitor, and the commands and the console
// merge them. A Report is standard JSON, and the body of the response to DIAGNOSE_GROUP.
package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"peregrine/internal/plural"
)

// Cause names a kind of Finding. Alerts and scripts rely on the values.
type Cause string

// The causes. docs/reference/consumer-groups.md says when each is named.
const (
	Disabled               Cause = "disabled"
	NoMembers              Cause = "no_members"
	DifferentSubscriptions Cause = "different_subscriptions"
	BlockedFIFO            Cause = "blocked_fifo_queue"
	HangingMessage         Cause = "hanging_message"
	Throttled              Cause = "throttled"
	PilingRetries          Cause = "piling_retries"
	SlowConsumers          Cause = "slow_consumers"
	Expiring               Cause = "expiring_messages"
	IdleMembers            Cause = "idle_members"
)

// titled is a Cause with its heading.
type titled struct {
	cause Cause
	title string
}

// causes is in the order of a Report: what must be repaired comes before what follows from it.
var causes = []titled{
	{Disabled, "Disabled"},
	{NoMembers, "No members"},
	{DifferentSubscriptions, "Members subscribe differently"},
	{BlockedFIFO, "A message blocks a FIFO queue"},
	{HangingMessage, "A message hangs"},
	{Throttled, "Throttled"},
	{PilingRetries, "Retries pile up"},
	{SlowConsumers, "Consumers are too slow"},
	{Expiring, "Messages will expire unread"},
	{IdleMembers, "More members than queues"},
}

// rank is -1 for the cause of a later release.
func (c Cause) rank() int {
	return slices.IndexFunc(causes, func(t titled) bool { return t.cause == c })
}

// Title returns a few words for a heading.
func (c Cause) Title() string {
	if i := c.rank(); i >= 0 {
		return causes[i].title
	}
	return string(c)
}

// IsAdvice reports whether a group can have this finding and still be healthy. Idle members may be
// meant as spares.
func (c Cause) IsAdvice() bool { return c == IdleMembers }

// Never is the CatchUpSeconds of a group whose lag does not shrink.
const Never = -1

// Finding is one reason why a group does not get all its messages in time.
type Finding struct {
	Cause Cause `json:"cause"`
	// Text is one sentence with the cause, the evidence and the remedy. It has commands in quotes.
	Text string `json:"text"`
	// Broker is the broker name. Merge clears it if several have the same finding.
	Broker        string         `json:"broker,omitempty"`
	Topic         string         `json:"topic,omitempty"`
	Message       *Message       `json:"message,omitempty"`
	Member        string         `json:"member,omitempty"` // the client id of the one that has Message
	Subscriptions []Subscription `json:"subscriptions,omitempty"`
	// Seconds is for how long the master has seen the condition, at least.
	Seconds        int64 `json:"seconds,omitempty"`
	CatchUpSeconds int64 `json:"catchUpSeconds,omitempty"` // or Never
}

// Message names a stored message. It lacks the ids if they were not asked for or cannot be read.
type Message struct {
	Topic     string `json:"topic"` // may be a retry topic
	LiteTopic string `json:"liteTopic,omitempty"`
	Queue     int32  `json:"queue"`
	Offset    int64  `json:"offset"`
	ID        string `json:"id,omitempty"` // the producer's, or else OffsetID
	OffsetID  string `json:"offsetId,omitempty"`
}

// Subscription is what one member has declared, as in "orders:paid; refunds:*". A long one is cut.
type Subscription struct {
	Member       string `json:"member"`
	Subscription string `json:"subscription"`
}

// Report is the diagnosis of a group, for one broker name or for all.
type Report struct {
	Group       string    `json:"group"`
	Members     int       `json:"members"`
	Lag         int64     `json:"lag"`
	DeadLetters int64     `json:"deadLetters"` // neither redriven nor skipped
	Findings    []Finding `json:"findings"`
	// WindowSeconds is how long most conditions must last to become findings. Settling is set if a
	// master has served for less than that.
	WindowSeconds int64 `json:"windowSeconds"`
	Settling      bool  `json:"settling"`
	// Unsampled is set if a master has no memory left to follow the group over time.
	Unsampled bool `json:"unsampled,omitempty"`
}

// Sort puts the findings in the order in which to act on them.
func (r *Report) Sort() {
	slices.SortStableFunc(r.Findings, func(a, b Finding) int { return cmp.Compare(a.Cause.rank(), b.Cause.rank()) })
}

// Summary is the sentence for a report without findings.
func (r Report) Summary() string {
	if r.Unsampled {
		return fmt.Sprintf("Cannot tell: group %s has %s and a lag of %d, but a broker lacks the memory to follow it over time; "+
			"give the brokers more memory.", r.Group, plural.Count(r.Members, "member"), r.Lag)
	}
	verdict := "No problem found"
	if r.Settling && r.Lag > 0 {
		verdict = "Too early to tell"
	}
	text := fmt.Sprintf("%s: group %s has %s and a lag of %d", verdict, r.Group, plural.Count(r.Members, "member"), r.Lag)
	window := Duration(time.Duration(r.WindowSeconds) * time.Second)
	switch {
	case r.Settling:
		return text + "; a master has served for less than " + window + " and cannot tell most causes yet, so ask again then."
	case r.Lag > 0:
		return text + "; most causes are named once they have lasted for " + window + "."
	}
	return text + "."
}

// Merge returns the report for the cluster from those of one group on each broker name.
func Merge(parts []Report) Report {
	all := Report{Findings: []Finding{}}
	type key struct {
		cause Cause
		text  string
	}
	listed := map[key]int{}
	for _, part := range parts {
		all.Group = part.Group
		all.Members = max(all.Members, part.Members) // a member connects to every broker name
		all.Lag += part.Lag
		all.DeadLetters += part.DeadLetters
		all.WindowSeconds = max(all.WindowSeconds, part.WindowSeconds)
		all.Settling = all.Settling || part.Settling
		all.Unsampled = all.Unsampled || part.Unsampled
		for _, f := range part.Findings {
			// The text of a fact about the whole group names no broker, so it is the same on all.
			if i, isListed := listed[key{f.Cause, f.Text}]; isListed {
				all.Findings[i].Broker = ""
				continue
			}
			listed[key{f.Cause, f.Text}] = len(all.Findings)
			all.Findings = append(all.Findings, f)
		}
	}
	all.Sort()
	return all
}

// Duration formats d as in 45s, 3m20s or 2h5m.
func Duration(d time.Duration) string {
	if d >= 10*time.Minute {
		d = d.Round(time.Minute)
	}
	text := max(d.Round(time.Second), time.Second).String()
	if strings.HasSuffix(text, "m0s") {
		text = strings.TrimSuffix(text, "0s")
	}
	if strings.HasSuffix(text, "h0m") {
		text = strings.TrimSuffix(text, "0m")
	}
	return text
}
