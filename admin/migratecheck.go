package admin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"peregrine/internal/config"
	"peregrine/wire"
)

// Verdicts of a MigrationCheck.
const (
	CheckPassed  = "ok"
	CheckWarning = "warn"
	CheckFailed  = "fail"
)

// MigrationCheck is one finding about a broker name.
type MigrationCheck struct {
	Broker  string `json:"broker"`
	Check   string `json:"check"`
	Verdict string `json:"verdict"`
	Detail  string `json:"detail"`
}

const inPlace = "replace the master in place, on its own store, as in docs/migrate/replace-a-broker.md"

// Check examines the master and, if there is one yet, its successor. It changes nothing. A switch
// that has begun or ended has one finding, which says so.
//
// ifStalled is the verdict for a successor that does not follow its master or has not dispatched
// its log. It is CheckWarning before a switch, because Step waits for such a successor, which may
// only be starting.
func (m *Migration) Check(ctx context.Context, ifStalled string) ([]MigrationCheck, error) {
	defer m.c.Close()
	if err := m.observe(ctx); err != nil {
		return nil, err
	}
	switch {
	case m.master == nil:
		return []MigrationCheck{{m.name, "master", CheckWarning, m.withoutMaster().Detail}}, nil
	case m.master.isPaused():
		return []MigrationCheck{{m.name, "master", CheckWarning, m.master.Addr + " is paused for a switch"}}, nil
	case m.isTarget(m.master):
		return []MigrationCheck{{m.name, "master", CheckPassed, m.master.Addr + " runs " + m.targetName()}}, nil
	}
	return m.checkAll(ctx, ifStalled)
}

// checklist collects the findings about a master that is to be replaced.
type checklist struct {
	*Migration
	found []MigrationCheck
}

func (l *checklist) add(check, verdict, format string, args ...any) {
	l.found = append(l.found, MigrationCheck{l.name, check, verdict, fmt.Sprintf(format, args...)})
}

// pass adds a finding unless the check has one.
func (l *checklist) pass(check, format string, args ...any) {
	if !slices.ContainsFunc(l.found, func(c MigrationCheck) bool { return c.Check == check }) {
		l.add(check, CheckPassed, format, args...)
	}
}

func (m *Migration) checkAll(ctx context.Context, ifStalled string) ([]MigrationCheck, error) {
	topics, err := m.clientTopics(ctx, m.master)
	if err != nil {
		return nil, err
	}
	users, err := m.readUsers(ctx, m.master)
	if err != nil {
		return nil, err
	}
	l := &checklist{Migration: m}
	if m.toApache {
		quotas, err := m.c.QuotasOn(ctx, []Server{m.master.Server()})
		if err != nil {
			return nil, err
		}
		l.checkOwnFeatures(len(quotas[0].Quotas))
	} else {
		l.checkApacheFeatures()
	}
	l.checkTopics(topics)
	l.pass("features", "nothing is in use that prevents a switch")
	l.checkUsers(len(users))
	if m.successor == nil {
		l.add("slave", CheckWarning, "none runs %s yet; it needs room for %d MiB of log", m.targetName(),
			(m.master.logEnd()-m.master.logStart())>>20+1)
		return l.found, nil
	}
	l.checkRetryTopics(topics)
	l.checkKeys()
	l.checkDisk()
	l.checkSlave(ifStalled)
	return l.found, nil
}

func (l *checklist) checkApacheFeatures() {
	for _, key := range config.Keys() {
		value, isSet := l.master.settings[key.Name]
		if isSet && key.Only != nil && !slices.Contains(key.Only, strings.ToLower(value)) {
			l.add("features", CheckFailed, "%s=%s: %s; switch it off first", key.Name, value, key.Why)
		}
	}
	for _, key := range []string{"timerRocksDBEnable", "transRocksDBEnable", "popConsumerKVServiceEnable"} {
		if l.master.isOn(key) {
			l.add("features", CheckFailed, "%s keeps pending messages where no slave gets them; see docs/migrate/rocksdb.md", key)
		}
	}
	if l.master.settings["messageStorePlugIn"] != "" {
		l.add("features", CheckFailed, "a new slave cannot serve the messages in the tiered storage of messageStorePlugIn; %s", inPlace)
	}
}

// apacheTimerAgeMax is the age from which Apache RocketMQ's slave may drop a pending timer. It
// expects its master to have appended such a timer again by then (half of timerRollWindowSlot).
const apacheTimerAgeMax = 24 * time.Hour

func (l *checklist) checkOwnFeatures(quotas int) {
	master := l.master
	if master.settings["peregrine.tier"] != "" && master.logStart() > 0 {
		l.add("features", CheckFailed, "Apache RocketMQ cannot read peregrine.tier; remove that key once its messages are not needed")
	}
	logAge := time.Since(time.UnixMilli(master.number("earliestMessageTimeStamp"))).Seconds()
	timerAge := FirstNumber(master.settings["timerMaxDelaySec"])
	if master.logStart() == 0 {
		timerAge = min(timerAge, logAge)
	}
	if master.number("timerCongestNum") > 0 && timerAge > min(logAge, apacheTimerAgeMax.Seconds()) {
		l.add("features", CheckFailed, "some pending timer messages may be so old that Apache RocketMQ's slave drops them; "+
			"wait until they are delivered, or %s", inPlace)
	}
	if quotas > 0 {
		l.add("features", CheckWarning, "Apache RocketMQ applies no quotas")
	}
}

func (l *checklist) checkTopics(topics map[string]wire.TopicConfig) {
	hasExpired := l.master.logStart() > 0
	// Once the start of the log has expired, a slave must fetch the older messages of a compaction
	// topic separately. The only proof that it has them is that a peregrine slave has joined the
	// SyncStateSet, which needs a controller.
	provesCompaction := l.master.hasController() && !l.toApache
	if l.master.isOn("enableLmq") && hasExpired {
		l.add("features", CheckFailed, "light message queues (LMQ) whose messages have expired would lose their offsets; %s", inPlace)
	}
	for _, name := range slices.Sorted(maps.Keys(topics)) {
		attributes := topics[name].Attributes
		kind := attributes["message.type"]
		if attributes["cleanup.policy"] == "COMPACTION" && hasExpired && !provesCompaction {
			l.add("features", CheckFailed, "a slave may lack the older messages of the compaction topic %s; %s", name, inPlace)
		}
		if kind == "LITE" {
			l.add("features", CheckFailed, "the queues and offsets of the lite topic %s cannot be compared; %s", name, inPlace)
		}
		if kind == "FIFO" && !l.master.hasController() {
			l.add("features", CheckWarning, "if the FIFO topic %s spans several broker names, "+
				"its message groups move to other queues during the restart, which breaks their order; stop its producers", name)
			l.add("features", CheckWarning, "with only one broker name, Apache's proxy can forget the order of %s during the restart; "+
				"stop its gRPC consumers until a minute after the switch", name)
		}
		if attributes["idempotence.window"] != "" && l.toApache {
			l.add("features", CheckWarning, "Apache RocketMQ stores repeated sends to the idempotent topic %s again", name)
		}
	}
}

func (l *checklist) checkUsers(entries int) {
	if l.master.isOn("aclEnable") {
		l.add("users", CheckWarning, "plain_acl.yml is neither replicated nor compared; copy it to the slave")
	}
	if entries > 0 && l.toApache {
		l.add("users", CheckWarning, "Apache's slave copies no users; create them there, and mind that passwords cannot be compared")
	}
	l.pass("users", "users and policy entries that the slave must have: %d", entries)
}

// checkRetryTopics fails if POP retries may be waiting in topics of the V2 form, which a successor
// of Apache RocketMQ would not read. The two kinds of broker have different defaults for
// enableRetryTopicV2.
func (l *checklist) checkRetryTopics(topics map[string]wire.TopicConfig) {
	const key = "enableRetryTopicV2"
	isInUse := l.master.isOn(key)
	for name := range topics {
		isInUse = isInUse || (strings.HasPrefix(name, wire.RetryPrefix) && strings.Contains(name, "+"))
	}
	if l.toApache && isInUse && !l.successor.isOn(key) {
		l.add("keys", CheckFailed, "%s would not deliver the waiting POP retries; set %s=true there", l.successor.Addr, key)
	}
}

// checkKeys compares the settings of the successor with the master's. A difference fails the check
// if it would lose, delay or expose messages. Some others give a warning.
func (l *checklist) checkKeys() {
	master, next := l.master, l.successor
	for _, key := range strings.Fields("authenticationEnabled authorizationEnabled aclEnable enableControllerMode timerWheelEnable " +
		"enableLmq enableMultiDispatch enablePropertyFilter") {
		if master.isOn(key) && !next.isOn(key) {
			l.add("keys", CheckFailed, "%s is off on %s; set it as on the master", key, next.Addr)
		}
	}
	differs := func(verdict, key string) {
		if want, got := master.settings[key], next.settings[key]; !strings.EqualFold(want, got) {
			l.add("keys", verdict, "%s has %s=%s; set it to %s, as on the master", next.Addr, key, got, want)
		}
	}
	for _, key := range strings.Fields("brokerClusterName mappedFileSizeCommitLog messageDelayLevel fileReservedTime") {
		differs(CheckFailed, key)
	}
	for _, key := range strings.Fields("minInSyncReplicas maxMessageSize timerMaxDelaySec " +
		"autoCreateTopicEnable autoCreateSubscriptionGroup transactionTimeOut enableRetryTopicV2") {
		differs(CheckWarning, key)
	}
	if master.settings["flushDiskType"] == config.AsyncFlush && next.settings["flushDiskType"] == config.SyncFlush {
		l.add("keys", CheckWarning, "%s has flushDiskType=SYNC_FLUSH, so sends will survive a power cut but wait for its disk; "+
			"if your senders need the master's speed instead, set it to ASYNC_FLUSH", next.Addr)
	} else {
		differs(CheckWarning, "flushDiskType")
	}
	if master.settings["brokerRole"] == config.SyncMaster && !master.hasController() {
		l.add("keys", CheckWarning, "the new master begins without a slave, so as a SYNC_MASTER it would fail sends; "+
			"make it a SYNC_MASTER once it has one")
	}
	l.pass("keys", "%s agrees with the master", next.Addr)
}

// checkDisk fails if the successor would have to delete messages before their time.
func (l *checklist) checkDisk() {
	next := l.successor
	total := diskBytes(next.info["commitLogDirCapacity"])
	if total <= 0 {
		l.add("disk", CheckWarning, "%s does not report the size of its disk", next.Addr)
		return
	}
	missing := max(l.master.logEnd()-max(next.logEnd(), l.master.logStart()), 0)
	percent := 100 * (FirstNumber(next.info["commitLogDiskRatio"]) + float64(missing)/total)
	key := "diskSpaceWarningLevelRatio"
	if next.isOn("cleanFileForciblyEnable") || next.settings["cleanFileForciblyEnable"] == "auto" {
		key = "diskSpaceCleanForciblyRatio"
	}
	if percent > cmp.Or(FirstNumber(next.settings[key]), 100) {
		l.add("disk", CheckFailed, "the whole commit log would fill the disk of %s to %.0f%%, above its %s; give it more room",
			next.Addr, percent, key)
	}
	l.pass("disk", "with the whole log, the disk of %s is %.0f%% full", next.Addr, percent)
}

// diskBytes reads "Total : 1.5 GiB, Free : ..." (MixAll.humanReadableByteCount), or returns 0.
func diskBytes(capacity string) float64 {
	fields := strings.Fields(capacity)
	if len(fields) < 4 {
		return 0
	}
	return FirstNumber(fields[2]) * math.Pow(1024, float64(strings.IndexByte("KMGTPE", fields[3][0])+1))
}

func (l *checklist) checkSlave(ifStalled string) {
	master, next := l.master, l.successor
	if next.logStart() > master.logStart() {
		l.add("slave", CheckFailed, "the log of %s begins at %d, and the master's at %d; "+
			"the slave lacks the older messages, so empty its store, and do not set syncFromLastFile",
			next.Addr, next.logStart(), master.logStart())
	}
	// A busy slave always has some records to dispatch. So compare with its log at the first check,
	// which a repeated check finds dispatched.
	l.firstSeenEnd = min(cmp.Or(l.firstSeenEnd, next.logEnd()), next.logEnd())
	if problem, verdict := next.problem(); problem != "" {
		l.add("slave", cmp.Or(verdict, ifStalled), "%s %s", next.Addr, problem)
	} else if behind := l.firstSeenEnd - next.dispatchedEnd(); behind > 0 {
		l.add("slave", ifStalled, "%s has yet to put %d bytes of its log into its queues", next.Addr, behind)
	}
	l.pass("slave", "%s is %d bytes behind", next.Addr, max(master.logEnd()-next.logEnd(), 0))
}
