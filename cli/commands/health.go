package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/config"
	"peregrine/internal/diagnosis"
	"peregrine/internal/loop"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// defaultDiskPercent is the default of diskSpaceWarningLevelRatio, above which sends are rejected.
const defaultDiskPercent = 90

// finding is the result of one check of one subject.
type finding struct {
	Check   string `json:"check"`
	Subject string `json:"subject"`
	OK      bool   `json:"ok"`
	Detail  string `json:"detail"`
}

// warningCheck is the check of a finding that passes, but deserves a look.
const warningCheck = "warning"

// findingOf returns a failure with err, or else a success with detail.
func findingOf(check, subject, detail string, err error) finding {
	if err != nil {
		detail = err.Error()
	}
	return finding{check, subject, err == nil, detail}
}

// health is one run of the command. It only reads.
type health struct {
	*app
	brokersMin, inSyncMin, diskPercentMax uint16
	copiesMin                             uint16
	lagMax                                uint64
	limitsLag                             bool // --max-lag was given
	topicList, groupList                  []string
	skipController, skipLosses            bool
	wait, skewMax                         time.Duration

	// settings has the configuration of each replica that has responded in this round, by address.
	settings map[string]map[string]string
}

func (a *app) healthCommand() *cobra.Command {
	h := &health{app: a}
	cmd := a.command("health", "Check a running cluster; the exit code is 1 if it has a problem", h.run)
	cmd.Long = "Check that all name servers, controllers and replicas respond, that each broker has a master that\ncan store messages, " +
		"that its slaves follow it, that a replicated broker can lose a node now, and that\nall brokers are secured alike. The exit code " +
		"is 0 if so, and otherwise 1.\n\nWithout peregrine's controller, the name servers can forget a broker that is down. " +
		"Pass --min-brokers\nto notice that one is missing."
	cmd.Example = "  peregrine health --wait 30s\n  peregrine health --min-brokers 2 --min-in-sync 2 --group billing --max-lag 1000"
	flags := cmd.Flags()
	flags.DurationVar(&h.wait, "wait", 0, "repeat the checks for this long until all pass")
	flags.Uint16Var(&h.brokersMin, "min-brokers", 1, "fail if there are fewer than this `NUMBER` of broker names (broker groups)")
	flags.Uint16Var(&h.inSyncMin, "min-in-sync", 1, "fail if a broker name has fewer than this `NUMBER` of replicas in sync, "+
		"the master included")
	flags.Uint16Var(&h.copiesMin, "min-copies", 2, "fail if a broker name with three or more replicas under a controller is set to "+
		"acknowledge a message that is on fewer than this `NUMBER` of them")
	flags.Uint16Var(&h.diskPercentMax, "max-disk", defaultDiskPercent, "fail if the disk of a commit log is more than this `PERCENT` full")
	flags.DurationVar(&h.skewMax, "max-clock-skew", 2*time.Second, "fail if the clocks of two replicas differ by more than this")
	flags.StringArrayVar(&h.topicList, "topic", nil, "fail unless this `TOPIC` has a writable queue; repeatable")
	flags.StringArrayVar(&h.groupList, "group", nil, "fail if \"group why\" finds a problem with this `GROUP`; repeatable")
	flags.Uint64Var(&h.lagMax, "max-lag", 0, "fail if a --group is more than this `NUMBER` of messages behind")
	flags.BoolVar(&h.skipController, "skip-controller", false, "do not contact the controllers, "+
		"for example because they cannot be reached from here")
	cmd.PreRun = func(*cobra.Command, []string) { h.limitsLag = flags.Changed("max-lag") }
	return cmd
}

func (h *health) run(ctx context.Context, _ []string) error {
	if h.wait < 0 || h.skewMax < 0 || h.diskPercentMax > 100 {
		return admin.Usagef("--wait and --max-clock-skew must not be negative, and --max-disk must be at most 100")
	}
	if h.limitsLag && len(h.groupList) == 0 {
		return admin.Usagef("--max-lag needs a group; name it with --group")
	}
	deadline := time.Now().Add(h.wait)
	poll := loop.Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	findings := h.check(ctx)
	for verdict(findings) != nil && time.Now().Before(deadline) && poll.Sleep(ctx) {
		h.Close() // so that the next round connects again
		findings = h.check(ctx)
	}
	h.out.Table("RESULT", "CHECK", "SUBJECT", "DETAIL")
	for _, f := range findings {
		result := "FAIL"
		if f.Check == warningCheck {
			result = "WARN"
		} else if f.OK {
			result = "ok"
		}
		h.out.Row(f, result, f.Check, f.Subject, f.Detail)
	}
	return verdict(findings)
}

func verdict(findings []finding) error {
	failed := slices.DeleteFunc(slices.Clone(findings), func(f finding) bool { return f.OK })
	if len(failed) == 0 {
		return nil
	}
	return fmt.Errorf("%s failed; %s %s: %s", plural.Count(len(failed), "check"), failed[0].Check, failed[0].Subject, failed[0].Detail)
}

func (h *health) check(ctx context.Context) []finding {
	var sets []*admin.ReplicaSet
	view, err := h.ClusterView(ctx)
	if err == nil {
		sets, err = h.ReplicaSets(ctx, !h.skipController)
	}
	findings, _ := admin.Each(h.NameServers(),
		func(server admin.Server) (finding, error) { return h.checkNameServer(ctx, server, sets), nil })
	if err != nil {
		if verdict(findings) == nil {
			findings = append(findings, findingOf("namesrv", "brokers", "", err))
		}
		return append(findings, checkAbsent(view, nil)...)
	}
	findings = append(findings, checkControllers(sets)...)
	findings = append(findings, checkAbsent(view, sets)...)
	findings = append(findings, h.readSettings(ctx, sets)...)
	for _, set := range sets {
		replicas, _ := admin.Each(set.Members, func(s admin.ReplicaStatus) ([]finding, error) { return h.checkReplica(ctx, s), nil })
		findings = append(findings, h.checkMaster(set))
		findings = append(findings, h.checkFailover(set)...)
		findings = append(findings, h.checkCopies(set)...)
		findings = append(findings, slices.Concat(replicas...)...)
		findings = append(findings, h.checkCatalog(ctx, set)...)
	}
	findings = append(findings, h.checkGRPC(ctx, sets)...)
	findings = append(findings, h.checkSecondMasters(ctx, sets)...)
	findings = append(findings, h.checkSecurity(sets)...)
	findings = append(findings, h.checkClocks(ctx, sets)...)
	for _, topic := range h.topicList {
		queues, err := h.WriteQueues(ctx, topic)
		findings = append(findings, findingOf("topic", topic, plural.Count(len(queues), "queue")+" to write", err))
	}
	for _, group := range h.groupList {
		findings = append(findings, h.checkGroup(ctx, group)...)
	}
	return append(findings, h.checkSubscriptions(ctx, sets)...)
}

// checkGroup has one finding for each cause, or else the summary of the diagnosis. With --max-lag,
// it also has a finding for the lag.
func (h *health) checkGroup(ctx context.Context, group string) (findings []finding) {
	report, err := h.Diagnose(ctx, group)
	if h.limitsLag && errors.Is(err, admin.ErrNoDiagnosis) {
		return []finding{h.checkLag(ctx, group)}
	}
	if err != nil {
		return []finding{findingOf("group", group, "", err)}
	}
	if h.limitsLag {
		findings = append(findings, h.checkLag(ctx, group))
	}
	if len(report.Findings) == 0 {
		findings = append(findings, h.judgeSummary(ctx, group, report))
	}
	for _, f := range report.Findings {
		switch {
		case f.Cause.IsAdvice():
			findings = append(findings, finding{warningCheck, group, true, f.Text})
		case f.Cause == diagnosis.NoMembers && h.limitsLag:
			// The limit says how much may wait for a group that runs only now and then.
		default:
			findings = append(findings, finding{"group", group, false, f.Text})
		}
	}
	return findings
}

// judgeSummary is for a group without findings, which is "ok" only if it was seen to consume. It
// fails if it could not get a message even if one were sent now. Any other doubt is a warning,
// because healthy groups have doubts too: they may be idle, or have a filter for rare messages.
func (h *health) judgeSummary(ctx context.Context, group string, report diagnosis.Report) finding {
	// Consumers need up to 30 s to find a new master. With --max-lag, the operator has said that
	// the group may run only now and then.
	expectsMembers := !report.Settling && !h.limitsLag
	hasTopic := slices.ContainsFunc(report.Traffic, func(t diagnosis.Traffic) bool {
		// The report lacks the topics that are only on Apache RocketMQ.
		_, err := h.Route(ctx, t.Topic)
		return !t.Missing || !admin.IsMissing(err)
	})
	switch {
	case len(report.Doubts) == 0:
		return finding{"group", group, true, report.Summary()}
	case report.Members == 0 && expectsMembers:
		return finding{"group", group, false, "it has no members; " + diagnosis.RefusedHint}
	case len(report.Traffic) > 0 && !hasTopic:
		return finding{"group", group, false, fmt.Sprintf(`its members subscribe only to topics that do not exist, such as %s; `+
			`correct the name, or create the topic`, report.Traffic[0].Topic)}
	}
	return finding{warningCheck, group, true, report.Summary()}
}

// checkSubscriptions warns of the other groups whose members disagree. They lose messages, but the
// mistake of one application must not stop a script that waits for the cluster.
func (h *health) checkSubscriptions(ctx context.Context, sets []*admin.ReplicaSet) (findings []finding) {
	var groups []string
	for _, set := range sets {
		if master := set.Master(); master != nil {
			info, _ := h.RuntimeInfo(ctx, master.Server()) // checkReplica reports an error
			groups = append(groups, strings.Fields(info["peregrineDifferentSubscriptions"])...)
		}
	}
	groups = slices.DeleteFunc(groups, func(group string) bool { return slices.Contains(h.groupList, group) })
	slices.Sort(groups)
	for _, group := range slices.Compact(groups) {
		detail := fmt.Sprintf(`The members subscribe differently; see "peregrine group why %s".`, shell.Word(group))
		findings = append(findings, finding{warningCheck, group, true, detail})
	}
	return findings
}

// checkNameServer expects a server to know all masters, since a client asks only one.
func (h *health) checkNameServer(ctx context.Context, server admin.Server, sets []*admin.ReplicaSet) finding {
	info, err := h.ClusterInfo(ctx, server)
	known := len(admin.MastersOf(h.ReplicasOf(slices.Collect(maps.Values(info.BrokerAddrTable)))))
	detail := "knows " + plural.Count(known, "broker")
	if known < int(h.brokersMin) {
		err = cmp.Or(err, fmt.Errorf("%s, expected %d; %s", detail, h.brokersMin, admin.NoBrokerHint))
	}
	if sets != nil && known != len(sets) {
		err = cmp.Or(err, fmt.Errorf("%s, but the cluster has %d", detail, len(sets)))
	}
	for _, set := range sets {
		if master := set.Master(); master != nil && info.BrokerAddrTable[set.Name].BrokerAddrs[0] != master.Addr {
			err = cmp.Or(err, fmt.Errorf("the name server does not know that %s is the master of %s", master.Addr, set.Name))
		}
	}
	return findingOf("namesrv", server.Addr, detail, err)
}

func checkControllers(sets []*admin.ReplicaSet) (findings []finding) {
	seen := map[string]bool{}
	for _, set := range sets {
		if set.ControllerErr != nil {
			findings = append(findings, findingOf("controller", set.Name, "", set.ControllerErr))
		}
		for _, c := range set.Controllers {
			if !seen[c.Addr] {
				findings = append(findings, finding{"controller", c.Addr, c.Error == "", cmp.Or(c.Error, c.State)})
			}
			seen[c.Addr] = true
		}
	}
	return findings
}

func (h *health) checkMaster(set *admin.ReplicaSet) finding {
	master := set.Master()
	if master == nil {
		return findingOf("broker", set.Name, "", errors.New("no master responds with its status"))
	}
	if master.RocketMQ4 {
		detail := fmt.Sprintf("master %s runs RocketMQ 4, which does not report whether slaves are in sync", master.Addr)
		return finding{"broker", set.Name, h.inSyncMin <= 1, detail}
	}
	f := finding{"broker", set.Name, true, fmt.Sprintf("master %s, %s in sync", master.Addr, plural.Count(master.InSync, "replica"))}
	if master.InSync < int32(h.inSyncMin) {
		f.OK = false
		f.Detail += fmt.Sprint(", expected ", h.inSyncMin)
	} else if key, needed := inSyncNeeded(h.settings[master.Addr]); master.InSync < needed {
		f.OK = false
		f.Detail += fmt.Sprintf(", so no send gets SEND_OK; %s is %d, so start more replicas", key, needed)
		if key == "minInSyncReplicas" {
			f.Detail += ", or set totalReplicas if this broker is meant to have only one or two replicas"
		}
	}
	// Apache's slaves report no error when they cannot connect. Only the master's count shows it.
	running := slices.DeleteFunc(slices.Clone(set.Members), func(s admin.ReplicaStatus) bool { return s.Error != "" })
	if h.settings[master.Addr]["enableControllerMode"] == "false" && int(master.InSync) < len(running) {
		f.OK = false
		f.Detail += "; a slave is far behind or cannot connect, so check the master's log, brokerIP2 and peregrine.apachePeers"
	}
	for _, id := range master.SlowSlaves {
		f.OK = false
		f.Detail += fmt.Sprintf("; replica %d is too slow for the SyncStateSet, so check its disk, its network and its load", id)
	}
	return f
}

// inSyncNeeded returns the number of replicas in sync below which a master with these settings
// rejects sends, and the key that says so. The number is 0 if the master waits for no slave.
func inSyncNeeded(settings map[string]string) (key string, needed int32) {
	if settings["enableControllerMode"] == "true" {
		key = "minInSyncReplicas"
	} else if settings["brokerRole"] == "SYNC_MASTER" && settings["enableAutoInSyncReplicas"] != "true" {
		key = "inSyncReplicas"
	}
	return key, int32(admin.FirstNumber(settings[key]))
}

// checkCopies looks at the settings of all replicas, since each of them can be elected. A smaller
// group cannot both keep two copies and lose a member, so it has no finding.
func (h *health) checkCopies(set *admin.ReplicaSet) []finding {
	if len(set.Members) < 3 {
		return nil
	}
	var copies []int
	for _, s := range set.Members {
		copies = append(copies, h.copiesOf(s))
	}
	known := slices.DeleteFunc(slices.Clone(copies), func(n int) bool { return n == 0 })
	if len(known) == 0 {
		return nil
	}
	least := slices.Min(known)
	var err error
	if least < int(h.copiesMin) {
		err = fmt.Errorf("as the master, %s acknowledges a message that is on only %s, so a failover can lose it; "+
			"it needs allAckInSyncStateSet=true and minInSyncReplicas=%d, so look for other values in its broker.conf",
			set.Members[slices.Index(copies, least)].Addr,
			plural.Count(least, "replica"), h.copiesMin)
	}
	return []finding{findingOf("copies", set.Name, "an acknowledged message is on at least "+plural.Count(least, "replica"), err)}
}

// copiesOf returns how many replicas have a message that s acknowledges as an elected master, or 0
// if it cannot be elected or does not respond.
func (h *health) copiesOf(s admin.ReplicaStatus) int {
	settings := h.settings[s.Addr]
	if s.End < 0 || settings["enableControllerMode"] != "true" || settings["asyncLearner"] == "true" {
		return 0
	}
	if settings["allAckInSyncStateSet"] == "true" {
		return int(admin.FirstNumber(settings["minInSyncReplicas"]))
	}
	return int(admin.FirstNumber(settings["inSyncReplicas"]))
}

func (h *health) checkReplica(ctx context.Context, s admin.ReplicaStatus) []finding {
	subject := fmt.Sprint(s.Broker, "/", s.ID, " at ", s.Addr)
	if s.Error != "" {
		return []finding{{"replica", subject, false, s.Error}}
	}
	info, err := h.RuntimeInfo(ctx, s.Server())
	percent := math.Round(100 * admin.FirstNumber(info["commitLogDiskRatio"]))
	detail := fmt.Sprintf("disk %.0f%% full", percent)
	answersAs := cmp.Or(h.settings[s.Addr]["brokerName"], s.Broker)
	switch fault := info["peregrineFault"]; {
	case err != nil:
	case answersAs != s.Broker:
		err = fmt.Errorf("another broker, %s, answers at this address; set --advertise of %s to an address of its own machine",
			answersAs, s.Broker)
	case fault != "":
		err = errors.New(fault)
	case percent > float64(h.diskPercentMax):
		err = fmt.Errorf("%s, but --max-disk allows %d%%", detail, h.diskPercentMax)
	case info["peregrineFullLimits"] != "":
		err = errors.New(info["peregrineFullLimits"])
	case info["peregrineLosses"] != "" && !h.skipLosses:
		err = errors.New(info["peregrineLosses"])
	}
	findings := []finding{findingOf("replica", subject, detail, err)}
	// One application's backlog fails the check only when it is about to stop all producers.
	if hold := info["peregrineHold"]; info["peregrineHoldIsUrgent"] == "true" {
		findings = append(findings, finding{"retention", subject, false, hold})
	} else if hold != "" {
		findings = append(findings, finding{warningCheck, subject, true, hold})
	}
	for _, key := range []string{"peregrineUnkeptTopics", "peregrineUnreadQueues"} {
		if warning := info[key]; warning != "" {
			findings = append(findings, finding{warningCheck, subject, true, warning})
		}
	}
	return findings
}

// checkGRPC tries the address at which each replica tells gRPC clients to reach it. A failure is
// only a warning, because this machine need not be where those clients are: the address may be that
// of a load balancer, or a firewall may close the port because all clients use Remoting.
func (h *health) checkGRPC(ctx context.Context, sets []*admin.ReplicaSet) []finding {
	findings, _ := admin.Each(responding(sets), func(s admin.ReplicaStatus) (finding, error) {
		info, _ := h.RuntimeInfo(ctx, s.Server()) // checkReplica reports an error
		addr := info[wire.RuntimeGRPCAddr]
		isOff := addr == wire.RuntimeGRPCOff
		if addr == "" || (isOff && h.settings[s.Addr]["peregrine.grpcListen"] == config.Off) {
			return finding{}, nil
		}
		if isOff {
			return finding{warningCheck, s.Addr, true, "its gRPC port was in use when it started; " +
				"free that port, or set peregrine.grpcListen to another port or to off"}, nil
		}
		if err := h.ProbeGRPC(ctx, addr); err != nil {
			return finding{warningCheck, addr, true, fmt.Sprintf("this machine gets no answer at the gRPC address of %s: %v; "+
				"if gRPC clients get none either, check the firewall and peregrine.grpcAdvertise", s.Broker, err)}, nil
		}
		return finding{"grpc", addr, true, "answers"}, nil
	})
	// Replicas behind a load balancer have the same address.
	return slices.Compact(slices.DeleteFunc(findings, func(f finding) bool { return f == finding{} }))
}

// clockRange is how far a replica's clock is ahead of ours: it was read at some moment between the
// request and the response.
type clockRange struct {
	addr        string // empty if it does not tell, as Apache RocketMQ
	least, most time.Duration
}

// checkClocks compares the replicas with each other, since this machine's clock does not matter.
func (h *health) checkClocks(ctx context.Context, sets []*admin.ReplicaSet) []finding {
	clocks, _ := admin.Each(responding(sets), func(s admin.ReplicaStatus) (clockRange, error) { return h.readClock(ctx, s), nil })
	clocks = slices.DeleteFunc(clocks, func(c clockRange) bool { return c.addr == "" })
	if len(clocks) < 2 {
		return nil
	}
	fast := slices.MaxFunc(clocks, func(a, b clockRange) int { return cmp.Compare(a.least, b.least) })
	slow := slices.MinFunc(clocks, func(a, b clockRange) int { return cmp.Compare(a.most, b.most) })
	var err error
	if skew := fast.least - slow.most; skew > h.skewMax {
		err = fmt.Errorf("the clock of %s is %v ahead of that of %s; synchronize them, as with NTP",
			fast.addr, skew.Round(100*time.Millisecond), slow.addr)
	}
	return []finding{findingOf("clocks", plural.Count(len(clocks), "replica"), fmt.Sprint("within ", h.skewMax), err)}
}

func (h *health) readClock(ctx context.Context, s admin.ReplicaStatus) clockRange {
	asked := time.Now()
	info, _ := h.RuntimeInfo(ctx, s.Server()) // checkReplica reports an error
	ms := int64(admin.FirstNumber(info["peregrineTime"]))
	if ms <= 0 {
		return clockRange{}
	}
	// The time is rounded down to a millisecond.
	return clockRange{s.Addr, time.Until(time.UnixMilli(ms)), time.UnixMilli(ms + 1).Sub(asked)}
}

func (h *health) checkLag(ctx context.Context, group string) finding {
	brokers, _, err := h.FindGroup(ctx, group)
	if err != nil {
		return findingOf("group", group, "", err)
	}
	rows, err := h.Lag(ctx, brokers, group)
	var total uint64
	for _, row := range rows {
		total += uint64(row.Lag)
	}
	switch {
	case err != nil:
	case len(rows) == 0:
		err = errors.New("the group's lag is unknown: it has not consumed yet, or it broadcasts")
	case total > h.lagMax:
		err = fmt.Errorf("the group's lag is %d, but --max-lag allows %d", total, h.lagMax)
	}
	return findingOf("group", group, fmt.Sprint("lag ", total), err)
}
