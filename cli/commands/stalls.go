package commands

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/stalls"
	"peregrine/internal/syncprobe"
	"peregrine/wire"
)

// stallAdvice says what each cause means, and what to do. It is read-only.
var stallAdvice = map[stalls.Cause]string{
	stalls.Paused:  "The whole process did not run. Remove its CPU limit, or find what stops the process or its virtual machine.",
	stalls.GC:      "The garbage collector stopped the process. Give the broker more memory, and cores of its own.",
	stalls.Disk:    "An event loop was blocked in a page fault or a write. Give the log a faster disk of its own, or add memory.",
	stalls.Request: "An event loop worked that long for one client. Make that client's requests smaller, or add event loops.",
	stalls.CPU:     "An event loop was ready, but other threads had the cores. Add cores, or move other programs away.",
	stalls.Sync:    "Sends waited for a sync much longer than usual. Find what else writes to the disk, or what throttles it.",
	stalls.Replica: "Sends waited for a replica much longer than usual. Check the machine, the disk and the link of that replica.",
	stalls.Unknown: "The broker has no evidence for a cause. Compare the times with the logs and metrics of its machine.",
}

// brokerStalls is what "peregrine stalls --json" prints for one replica.
type brokerStalls struct {
	Broker         string                         `json:"broker"`
	ID             int64                          `json:"id"`
	Addr           string                         `json:"addr"`
	Error          string                         `json:"error,omitempty"`
	*stalls.Report                                // nil with an Error
	Periods        map[stalls.Cause]time.Duration `json:"periodsNanos,omitempty"`
}

func (a *app) stallsCommand() *cobra.Command {
	var last uint16
	var since string
	var cmd *cobra.Command
	run := func(ctx context.Context, _ []string) error {
		var millis int64
		if err := admin.ParseTime(since, &millis); err != nil {
			return err
		}
		if since != "" && !cmd.Flags().Changed("last") {
			last = math.MaxUint16
		}
		return a.listStalls(ctx, millis, int(last))
	}
	cmd = a.command("stalls", "Say when clients had to wait for a broker, why, and what to do", run)
	cmd.Flags().StringVar(&since, "since", "", "list all stalls from this `TIME` on, and count only those; "+
		"such as 2h (ago) or 2026-01-31T08:00")
	cmd.Flags().Uint16Var(&last, "last", 5, "list the latest `N` stalls of each broker, which keeps 1000; --json always has all")
	return cmd
}

// knownReplicas returns the replicas of b's broker name that its controllers know, if it has any.
// The name servers forget a replica that has died.
func (a *app) knownReplicas(ctx context.Context, b admin.Server) ([]wire.ReplicaIdentity, error) {
	controllers, err := a.ControllersOf(ctx, b)
	if controllers == "" {
		return nil, err
	}
	var groups map[string]wire.ReplicasInfo
	_, leader, err := a.Controllers(ctx, controllers)
	if err == nil {
		groups, err = a.SyncStateSets(ctx, leader, b.Name)
	}
	if err != nil { // no failure, because the controllers' port may be closed to this machine
		a.note("warning: the controller of %s cannot be asked, so its dead replicas are not listed: %v", b.Name, err)
	}
	return slices.Concat(groups[b.Name].InSyncReplicas, groups[b.Name].NotInSyncReplicas), nil
}

// listDown prints the replicas and broker names that are not among the listed replicas, and fails
// if there are any. responding has a replica of each broker name that has given a record.
func (a *app) listDown(ctx context.Context, listed []admin.Server, responding map[string]admin.Server) error {
	absent, failed := a.AbsentBrokerNames(ctx)
	report := func(name string, record brokerStalls) {
		failed = fmt.Errorf("the stalls of broker %s are unknown", name)
		a.out.Line("")
		a.out.Line("broker %s is down", name)
		a.out.Object(record)
	}
	for _, name := range absent {
		if !slices.ContainsFunc(listed, func(b admin.Server) bool { return b.Name == name }) {
			report(name, brokerStalls{Broker: name, Error: "down"})
		}
	}
	for _, name := range slices.Sorted(maps.Keys(responding)) {
		known, err := a.knownReplicas(ctx, responding[name])
		failed = cmp.Or(failed, err)
		for _, r := range known {
			if !slices.ContainsFunc(listed, func(b admin.Server) bool { return b.Addr == r.BrokerAddress }) {
				report(name+" at "+r.BrokerAddress, brokerStalls{Broker: name, ID: r.BrokerID, Addr: r.BrokerAddress, Error: "down"})
			}
		}
	}
	return failed
}

// listStalls prints the records of all replicas, and then fails if a record is missing.
func (a *app) listStalls(ctx context.Context, since int64, last int) (failed error) {
	a.SkipDownWarning() // listDown names those brokers
	responding := map[string]admin.Server{}
	replicas, err := a.Replicas(ctx)
	if err != nil {
		return err
	}
	for i, b := range replicas {
		if i > 0 {
			a.out.Line("")
		}
		record := brokerStalls{Broker: b.Name, ID: b.ID, Addr: b.Addr}
		record.Report, err = a.Stalls(ctx, b)
		if err != nil {
			failed = fmt.Errorf("the stalls of %s are unknown", b)
			record.Error = err.Error()
			a.out.Line("%v", err)
		} else {
			responding[b.Name] = b
			a.narrow(b, record.Report, since)
			record.Periods = periodsOf(record.Recent)
			a.printStalls(b, &record, last)
		}
		a.out.Object(record)
	}
	return cmp.Or(failed, a.listDown(ctx, replicas, responding))
}

// narrow applies --since, unless that is 0.
func (a *app) narrow(b admin.Server, r *stalls.Report, since int64) {
	if since == 0 {
		return
	}
	if since < r.Since {
		a.note("warning: %s has no record from before its start at %s", b, output.Time(r.Since))
	}
	if len(r.Recent) > 0 && int64(len(r.Recent)) < r.Count() && since < r.Recent[0].At {
		a.note("warning: %s has kept only its longest stalls from before %s, so the counts are too low", b, output.Time(r.Recent[0].At))
	}
	*r = r.From(since)
}

func (a *app) printStalls(b admin.Server, r *brokerStalls, last int) {
	a.out.Line("%s has had %s of over %v since %s", b, plural.Count(r.Count(), "stall"), r.Threshold, output.Time(r.Since))
	if r.SyncTime > 0 {
		a.out.Line("%s", syncprobe.Describe(r.SyncTime))
	}
	a.out.Table("CAUSE", "COUNT", "EVERY", "LONGEST", "AT", "DETAIL")
	var causes []stalls.Cause
	for _, s := range r.Longest { // the longest first
		if stallAdvice[s.Cause] == "" || slices.Contains(causes, s.Cause) {
			continue
		}
		causes = append(causes, s.Cause)
		every := ""
		if period, isRegular := r.Periods[s.Cause]; isRegular {
			every = period.String()
		}
		a.out.Row(nil, s.Cause, r.Totals[s.Cause].Count, every, s.Length.Round(time.Millisecond), output.Time(s.At), s.Detail)
	}
	a.out.Table("CAUSE", "WHAT-TO-DO")
	for _, cause := range causes {
		a.out.Row(nil, cause, stallAdvice[cause])
	}
	a.out.Table("LATEST", "LENGTH", "CAUSE", "DETAIL")
	for _, s := range r.Recent[max(len(r.Recent)-last, 0):] {
		a.out.Row(nil, output.Time(s.At), s.Length.Round(time.Millisecond), s.Cause, s.Detail)
	}
}

// periodsOf returns the median time from one stall to the next, for each cause whose stalls are
// regular: more than half of the gaps, and at least four, are within a tenth of the median. So a
// few stray or missing stalls do not hide the period. recent has the oldest first.
func periodsOf(recent []stalls.Stall) map[stalls.Cause]time.Duration {
	periods := map[stalls.Cause]time.Duration{}
	previous, gapsOf := map[stalls.Cause]int64{}, map[stalls.Cause][]time.Duration{}
	for _, s := range recent {
		if at, hasPrevious := previous[s.Cause]; hasPrevious {
			gapsOf[s.Cause] = append(gapsOf[s.Cause], time.Duration(s.At-at)*time.Millisecond)
		}
		previous[s.Cause] = s.At
	}
	for cause, gaps := range gapsOf {
		slices.Sort(gaps)
		median := gaps[len(gaps)/2]
		regular := slices.DeleteFunc(gaps, func(gap time.Duration) bool { return (gap - median).Abs() > median/10 })
		if len(regular) >= 4 && 2*len(regular) > len(gaps) {
			periods[cause] = median
		}
	}
	return periods
}
