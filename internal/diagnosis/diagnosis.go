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

	"github.com/dustin/go-humanize"

	"peregrine/internal/plural"
)

// Cause names a kind of Finding. Alerts and scripts rely on the values.
type Cause string

// The causes. docs/reference/consumer-groups.md says when each is named.
const (
	Disabled               Cause = "disabled"
	NoMembers              Cause = "no_members"
	DifferentSubscriptions Cause = "different_subscriptions"
	Undeliverable          Cause = "undeliverable_message"
	BlockedFIFO            Cause = "blocked_fifo_queue"
	HangingMessage         Cause = "hanging_message"
	Throttled              Cause = "throttled"
	PilingRetries          Cause = "piling_retries"
	SlowConsumers          Cause = "slow_consumers"
	Expiring               Cause = "expiring_messages"
	HoldsLog               Cause = "holds_log"
	PausingMember          Cause = "pausing_member"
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
	{Undeliverable, "A member cannot take a message"},
	{BlockedFIFO, "A message blocks a FIFO queue"},
	{HangingMessage, "An offset stands still"},
	{Throttled, "Throttled"},
	{PilingRetries, "Retries pile up"},
	{SlowConsumers, "Consumers are too slow"},
	{Expiring, "Messages will expire unread"},
	{HoldsLog, "The backlog holds the log"},
	{PausingMember, "A member pauses between receives"},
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
// meant as spares, and an application that pauses may not mind a delay.
func (c Cause) IsAdvice() bool { return c == IdleMembers || c == PausingMember }

// Never is the CatchUpSeconds of a group whose lag does not shrink.
const Never = -1

// Finding is one reason why a group does not get all its messages in time.
type Finding struct {
	Cause Cause `json:"cause"`
	// Heading replaces the title of Cause where that title would be misleading.
	Heading string `json:"heading,omitempty"`
	// Text has the cause, the evidence and the remedy. It has commands in quotes.
	Text string `json:"text"`
	// Broker is the broker name. Merge clears it if several have the same finding.
	Broker        string         `json:"broker,omitempty"`
	Topic         string         `json:"topic,omitempty"`
	Message       *Message       `json:"message,omitempty"`
	Member        string         `json:"member,omitempty"` // the client id of the one that has Message
	Subscriptions []Subscription `json:"subscriptions,omitempty"`
	// Blockers are the messages that "group unblock" can move to the dead letters: the first
	// message of each blocked ordered queue of Topic.
	Blockers []Message `json:"blockers,omitempty"`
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

// Traffic is what has happened to the messages of one topic on one broker name in the last Seconds.
// That is about one window, or reaches back to the last messages of a topic that has few.
type Traffic struct {
	Topic       string `json:"topic"`
	Broker      string `json:"broker"`
	Filter      string `json:"filter"` // empty if no member has declared it; a long one is cut
	Seconds     int64  `json:"seconds"`
	Arrived     int64  `json:"arrived"`   // in the topic, whether or not the filter selects them
	Delivered   int64  `json:"delivered"` // not counting deliveries from retry topics
	DeadLetters int64  `json:"deadLetters"`
	Quiet       bool   `json:"quiet,omitempty"`   // nothing has happened in the last window
	Missing     bool   `json:"missing,omitempty"` // the topic does not exist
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
	Unsampled bool      `json:"unsampled,omitempty"`
	Traffic   []Traffic `json:"traffic"`
	// Doubts are clauses that say why the facts do not show that the group works. They are no
	// alarm: an idle group has a doubt too. Only Merge completes them.
	Doubts []string `json:"doubts,omitempty"`
}

// Sort puts the findings in the order in which to act on them.
func (r *Report) Sort() {
	slices.SortStableFunc(r.Findings, func(a, b Finding) int { return cmp.Compare(a.Cause.rank(), b.Cause.rank()) })
}

// Summary is the sentence for a merged report without findings.
func (r Report) Summary() string {
	state := fmt.Sprintf("group %s has %s and a lag of %d", r.Group, plural.Count(r.Members, "member"), r.Lag)
	if len(r.Doubts) == 0 {
		return "Messages are being consumed: " + state + "."
	}
	return "Cannot tell whether the group works: " + state + "; " + strings.Join(r.Doubts, "; ") + "."
}

// doubtsMax keeps the summary readable.
const doubtsMax = 3

// doubt adds a doubt if its condition holds, unless the report has that doubt or enough others.
func (r *Report) doubt(holds bool, text string) {
	if holds && len(r.Doubts) < doubtsMax && !slices.Contains(r.Doubts, text) {
		r.Doubts = append(r.Doubts, text)
	}
}

// conclude sets the doubts. Some need all parts, since a group may have its members, a topic or the
// messages that its filter selects on only one broker name.
func (r *Report) conclude(parts []Report) {
	r.doubt(r.Unsampled, "a broker lacks the memory to follow the group over time, so give the brokers more memory")
	r.doubt(r.Members == 0, "no consumer has joined the group or all have left; "+RefusedHint)

	exists, isDelivered := map[string]bool{}, map[string]bool{}
	for _, t := range r.Traffic {
		exists[t.Topic] = exists[t.Topic] || !t.Missing
		isDelivered[t.Topic] = isDelivered[t.Topic] || t.Delivered > 0
	}
	r.Traffic = slices.DeleteFunc(r.Traffic, func(t Traffic) bool { return t.Missing && exists[t.Topic] })
	for _, t := range r.Traffic {
		r.doubt(t.Missing, "the members subscribe to topic "+t.Topic+", which was not found")
		r.doubt(t.Filter != "" && t.Arrived > 0 && !isDelivered[t.Topic],
			fmt.Sprintf("messages arrived in topic %s, but none was delivered with the filter [%s]", t.Topic, t.Filter))
	}

	window := Duration(time.Duration(r.WindowSeconds) * time.Second)
	r.doubt(r.Settling, "a master has served for less than "+window+", so ask again then")
	for _, part := range parts {
		for _, text := range part.Doubts {
			r.doubt(true, text)
		}
	}
	isActive := slices.ContainsFunc(r.Traffic, func(t Traffic) bool { return t.Delivered > 0 && !t.Quiet })
	r.doubt(!isActive && len(r.Doubts) == 0, "it is idle, with no delivery in the last "+window)
}

// RefusedHint is for a group without members. A consumer that is refused never becomes a member.
const RefusedHint = `if a consumer is running, check its group name and address, and look for "audit:" in the brokers' logs`

// Merge returns the report for the cluster from those of one group on each broker name.
func Merge(parts []Report) Report {
	all := Report{Findings: []Finding{}, Traffic: []Traffic{}}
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
		all.Traffic = append(all.Traffic, part.Traffic...)
		for _, f := range part.Findings {
			// A finding about the whole group names no broker in its text, so all brokers report it
			// with the same text. List such a finding once, without a broker name.
			if i, isListed := listed[key{f.Cause, f.Text}]; isListed {
				all.Findings[i].Broker = ""
				continue
			}
			listed[key{f.Cause, f.Text}] = len(all.Findings)
			all.Findings = append(all.Findings, f)
		}
	}
	all.conclude(parts)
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

// Bytes formats the size of files or of a disk.
func Bytes(n int64) string {
	return humanize.IBytes(uint64(n))
}
