package stalls

import (
	"cmp"
	"slices"
	"time"
)

// Cause says why clients had to wait. Its values are also the labels of the metrics.
type Cause string

// The causes.
const (
	Paused  Cause = "paused"  // the whole process did not run
	GC      Cause = "gc"      // the garbage collector stopped the world
	Disk    Cause = "disk"    // an event loop was blocked in a page fault or a write
	Request Cause = "request" // an event loop worked that long for one connection
	CPU     Cause = "cpu"     // an event loop was ready, but other threads had the cores
	Sync    Cause = "sync"    // sends waited for a sync much longer than usual
	Replica Cause = "replica" // sends waited for a replica much longer than usual
	Unknown Cause = "unknown" // none of the above
)

// Causes lists all causes. Each can bring about the symptoms of the later causes, so the earlier
// cause explains a stall for which both were observed. It is read-only.
var Causes = []Cause{Paused, GC, Request, Disk, CPU, Sync, Replica, Unknown}

// Stall is a time in which clients had to wait.
type Stall struct {
	At     int64         `json:"at"` // its start, in milliseconds since 1970 by the broker's present clock
	Length time.Duration `json:"lengthNanos"`
	Cause  Cause         `json:"cause"`
	// Detail completes the cause with a phrase, such as the client and its request. It may be "".
	Detail string `json:"detail,omitempty"`

	began int64 // by stagetime.Now
}

func (s *Stall) ended() int64 { return s.began + int64(s.Length) }

// overlap returns the time that two stalls have in common. It is negative if they are apart.
func (s *Stall) overlap(other *Stall) time.Duration {
	return time.Duration(min(s.ended(), other.ended()) - max(s.began, other.began))
}

// Total sums up the stalls of one cause since the start, including the stalls that the lists of the
// Report no longer have.
type Total struct {
	Count  int64         `json:"count"`
	Length time.Duration `json:"lengthNanos"`
}

// Report is a copy of the record, and the response body of GET_STALLS.
type Report struct {
	// Since is the start of the process, and Now the time of the report, both like Stall.At. A
	// reader whose clock differs from the broker's can place a stall by its distance from Now.
	Since     int64           `json:"since"`
	Now       int64           `json:"now"`
	Threshold time.Duration   `json:"thresholdNanos"`
	Totals    map[Cause]Total `json:"totals"` // only of the causes that have occurred
	// Recent has the last 1,000 stalls, oldest first.
	Recent []Stall `json:"recent"`
	// Longest has the ten longest stalls of each cause since the start, and its three longest in
	// each of the last 24 hours. The longest comes first.
	Longest []Stall `json:"longest"`
	// SyncTime is how long a sync of the log usually takes. A disk that is always slow causes no
	// stall, so only this field shows it. It is 0 unless sends wait for syncs.
	SyncTime time.Duration `json:"syncTimeNanos,omitempty"`
}

// Count returns the number of stalls of all causes.
func (r Report) Count() (count int64) {
	for _, total := range r.Totals {
		count += total.Count
	}
	return count
}

// From returns the part of the report from a time on, which is like Stall.At. Its lists have all
// stalls of that time that are still known, and its Totals count only those.
func (r Report) From(since int64) Report {
	known := slices.DeleteFunc(slices.Concat(r.Recent, r.Longest), func(s Stall) bool {
		return s.At+s.Length.Milliseconds() < since
	})
	slices.SortFunc(known, func(a, b Stall) int { return cmp.Or(cmp.Compare(a.At, b.At), longerFirst(&a, &b)) })
	r.Since = max(r.Since, since)
	r.Recent = slices.Compact(known)
	r.Longest = slices.Clone(r.Recent)
	slices.SortStableFunc(r.Longest, func(a, b Stall) int { return longerFirst(&a, &b) })
	r.Totals = map[Cause]Total{}
	for _, s := range r.Recent {
		r.Totals[s.Cause] = Total{r.Totals[s.Cause].Count + 1, r.Totals[s.Cause].Length + s.Length}
	}
	return r
}
