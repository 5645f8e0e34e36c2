package commands

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"peregrine/admin"
	"peregrine/wire"
)

// The changes of a migration. The last digit of a pause is the permission to restore, and the
// digits before it are the log end that a verified successor must have, plus one.
const (
	pauseMaster     = addr1 + ": pause=1000000000000000006 permission=2"
	resumeMaster    = addr1 + ": pause=0 permission=6"
	markSuccessor   = addr2 + ": pause=1000000000000010016 permission=2"
	resumeSuccessor = addr2 + ": pause=0 permission=6"
	electSuccessor  = "elect " + addr2
)

// migrating is a broker name whose master runs Apache RocketMQ, and whose slave runs peregrine and
// has caught up.
type migrating struct {
	*fakeCluster
	master, slave *fakeBroker
	line          string
}

func newMigrating(t *testing.T) *migrating {
	c := newFakeCluster(t)
	m := &migrating{fakeCluster: c, master: c.add("a", addr1), slave: c.add("a", addr2), line: "migrate --yes"}
	m.master.isMaster = true
	delete(m.master.info, "stateHistory")
	return m
}

// reverse makes it a migration from peregrine to Apache RocketMQ.
func (m *migrating) reverse() {
	m.master.info, m.slave.info = m.slave.info, m.master.info
	m.line += " --back"
}

// addOperator does what the command asks for in a switch without a controller.
func (m *migrating) addOperator() {
	m.operator["stop the master "+addr1] = func() {
		m.master.stop()
		m.record("stop the master")
	}
	m.operator["restart "+addr2+" with brokerId=0"] = func() {
		m.slave.isMaster = true
		m.record("restart the successor")
	}
}

func (m *migrating) enableACL() {
	for _, b := range m.brokers {
		b.settings["authenticationEnabled"] = "true"
		b.settings["authorizationEnabled"] = "true"
	}
}

func TestMigrateResumes(t *testing.T) {
	for name, c := range map[string]struct {
		setUp   func(*migrating)
		changes []string
	}{
		"without a controller": {(*migrating).addOperator,
			[]string{pauseMaster, markSuccessor, "stop the master", "restart the successor", resumeSuccessor}},
		"with a controller": {func(m *migrating) { m.useController(1) }, []string{pauseMaster, electSuccessor, resumeMaster}},
		"back to Apache, whose slave lacks an offset": {func(m *migrating) {
			m.reverse()
			m.useController(1)
			m.slave.committed = 3
		}, []string{pauseMaster, addr2 + ": commit offset 7", electSuccessor, resumeMaster}},
	} {
		t.Run(name, func(t *testing.T) {
			expectResumes(t, func(t *testing.T) (*fakeCluster, func() string) {
				m := newMigrating(t)
				c.setUp(m)
				return m.fakeCluster, func() string { return m.line }
			}, outcome{succeeds, addr2 + " is the master", c.changes})
		})
	}
}

func TestMigrateRefusesWhatASwitchWouldLose(t *testing.T) {
	const (
		expired = " commitLogMinOffset=500"
		forced  = "cleanFileForciblyEnable=true diskSpaceCleanForciblyRatio=85"
		timers  = "timerCongestNum=1 timerMaxDelaySec=259200"
	)
	type obstacle struct {
		master, slave string // settings and statistics, separated by spaces
		attribute     string // of topic T
		back          bool
	}
	cases := map[string]obstacle{
		"enableSlaveActingMaster=true: ":                 {master: "enableSlaveActingMaster=true"},
		"the tiered storage of messageStorePlugIn":       {master: "messageStorePlugIn=tiered"},
		"is a DLedger group":                             {master: "enableDLegerCommitLog=true"},
		"light message queues (LMQ) whose messages have": {master: "enableLmq=true" + expired, slave: "enableLmq=true"},
		"older messages of the compaction topic":         {master: expired, attribute: "cleanup.policy=COMPACTION"},
		"lite topic T cannot be compared":                {attribute: "message.type=LITE"},
		"do not set syncFromLastFile":                    {slave: expired},
		"above its diskSpaceWarningLevelRatio":           {slave: "commitLogDiskRatio=0.95 diskSpaceWarningLevelRatio=90"},
		"above its diskSpaceCleanForciblyRatio":          {slave: "commitLogDiskRatio=0.87 " + forced},
		"cannot read peregrine.tier":                     {master: "peregrine.tier=s3://bucket" + expired, back: true},
		"some pending timer messages":                    {master: timers + expired, back: true},
		"would not deliver the waiting POP":              {master: "enableRetryTopicV2=true", back: true},
	}
	for _, key := range []string{"timerRocksDBEnable", "transRocksDBEnable", "popConsumerKVServiceEnable"} {
		cases[key+" keeps pending messages"] = obstacle{master: key + "=true"}
	}
	for _, key := range []string{"authenticationEnabled", "authorizationEnabled", "aclEnable", "enableControllerMode",
		"timerWheelEnable", "enableLmq", "enableMultiDispatch", "enablePropertyFilter"} {
		cases[key+" is off on "+addr2] = obstacle{master: key + "=true"}
	}
	for _, key := range []string{"brokerClusterName", "mappedFileSizeCommitLog", "messageDelayLevel", "fileReservedTime"} {
		cases[key+"=2; set it to 1"] = obstacle{master: key + "=1", slave: key + "=2"}
	}
	for want, c := range cases {
		runVirtual(t, want, func(t *testing.T) {
			m := newMigrating(t)
			if c.back {
				m.reverse()
			}
			for b, pairs := range map[*fakeBroker]string{m.master: c.master, m.slave: c.slave} {
				values := admin.ParseSettings([]byte(strings.ReplaceAll(pairs, " ", "\n")))
				maps.Copy(b.settings, values)
				maps.Copy(b.info, values)
				b.info["commitLogDirCapacity"] = "Total : 2.0 GiB, Free : 1.0 GiB."
				b.topics["T"] = topicT(c.attribute)
			}
			m.expect(m.line, outcome{ending: fails, output: want})
		})
	}
}

// slaveFaults are the ways in which the check "slave" fails, by what the command says about each.
var slaveFaults = map[string]func(*migrating){
	addr2 + " does not follow its master: wrong epoch": func(m *migrating) { m.slave.replicationError = "wrong epoch" },
	addr2 + " does not follow its master: no dispatch": func(m *migrating) { m.slave.info["peregrineFault"] = "no dispatch" },
	"its log names them; replace the master in place, on its own store, as in docs/migrate/replace-a-broker.md": func(m *migrating) {
		m.slave.info["peregrineSkippedRecords"] = "1"
	},
	" 77 bytes ": func(m *migrating) { m.slave.info["dispatchBehindBytes"] = "77" },
}

func TestMigrateFailsForASlaveThatCannotServeEverything(t *testing.T) {
	for want, makeFault := range slaveFaults {
		for _, line := range []string{"migrate --yes", "migrate --dry-run"} {
			runVirtual(t, line+": "+want, func(t *testing.T) {
				m := newMigrating(t)
				makeFault(m)
				// A switch waits for a slave that may yet recover.
				ending := fails
				if line == "migrate --yes" && !strings.Contains(want, "replace-a-broker.md") {
					ending = waits
				}
				m.expect(line, outcome{ending: ending, output: want})
			})
		}
	}
}

func TestMigrateAcceptsABusySlaveThatHasJustConnected(t *testing.T) {
	runVirtual(t, "dry run", func(t *testing.T) {
		m := newMigrating(t)
		m.slave.replicationError = "connecting to the master"
		m.slave.info["dispatchBehindBytes"] = "77"
		time.AfterFunc(3*time.Second, func() {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.slave.replicationError = ""
			m.slave.logEnd += 100
			m.master.logEnd += 100
		})
		m.expect("migrate --dry-run", outcome{ending: succeeds, output: addr2 + " is 0 bytes behind"})
	})
}

// successorGaps are the ways in which a successor can lack something that the master has, by what
// the command says about each.
var successorGaps = map[string]func(*migrating){
	"and not in the SyncStateSet":       func(m *migrating) { m.slave.isOutOfSync = true },
	"waiting: " + addr2 + " is 1 bytes": func(m *migrating) { m.master.logEnd++ },
	"up to offset 10 of 11":             func(m *migrating) { m.master.queueEnd++ },
	"the last change of topic T":        func(m *migrating) { m.master.topics["T"] = topicT("message.type=DELAY") },
	"the last change of topic Deleted":  func(m *migrating) { m.slave.topics["Deleted"] = topicT("") },
	"the last change of group G": func(m *migrating) {
		m.master.groups["G"] = wire.SubscriptionGroupConfig{RetryMaxTimes: 3}
	},
	"differs in user alice": func(m *migrating) {
		m.enableACL()
		m.master.users = []wire.UserInfo{{Username: "alice", UserStatus: "disable"}}
		m.slave.users = []wire.UserInfo{{Username: "alice", UserStatus: "enable"}}
	},
	"differs in the Custom policy of alice for Topic:T": func(m *migrating) {
		m.enableACL()
		policy := wire.PolicyInfo{Entries: []wire.PolicyEntryInfo{{Resource: "Topic:T", Decision: "Deny"}}}
		m.master.acls = []wire.ACLInfo{{Subject: "User:alice", Policies: []wire.PolicyInfo{policy}}}
	},
	addr2 + " has restarted, resumed or changed its role": func(m *migrating) {
		m.after(addr2, wire.RequestGetTopicStatsInfo, func() { m.slave.info["bootTimestamp"] = fmt.Sprint(time.Now().UnixMilli()) })
	},
}

func TestMigrateDoesNotPauseTheMasterUntilTheSuccessorHasCaughtUp(t *testing.T) {
	for want, makeGap := range successorGaps {
		runVirtual(t, want, func(t *testing.T) {
			m := newMigrating(t)
			m.useController(1)
			makeGap(m)
			m.expect(m.line, outcome{ending: waits, output: want})
		})
	}
}

// The master takes requests until the pause, so the successor can fall behind again after the first
// comparison.
func TestMigrateElectsNoSuccessorThatLacksSomething(t *testing.T) {
	gaps := maps.Clone(successorGaps)
	maps.Copy(gaps, slaveFaults)
	gaps["has yet to copy the master's offsets of group G in topic T"] = func(m *migrating) { m.master.committed++ }
	gaps["copy the master's offsets of group G"] = func(m *migrating) { m.slave.committed++ } // the group would skip a message
	gaps["offsets of group G in topic T"] = func(m *migrating) {
		m.override(addr2, wire.RequestGetAllConsumerOffset, bodyOf(wire.ConsumerOffsetWrapper{}))
	}
	// While the logs are compared, a consumer sends a message back and commits an offset behind it.
	// The successor gets the offset, but not the retry.
	gaps[addr2+" is 200 bytes behind"] = func(m *migrating) {
		m.after(addr2, wire.RequestGetTopicStatsInfo, func() {
			m.master.logEnd = 1200
			m.master.committed = 8
			m.slave.committed = 8
		})
	}
	gaps["start the slave that runs peregrine again"] = func(m *migrating) { m.slave.stop() }
	gaps["consumers are still committing offsets"] = func(m *migrating) {
		m.after(addr2, wire.RequestGetAllConsumerOffset, func() {
			m.master.committed++
			m.slave.committed++
		})
	}
	// A Java consumer commits what it has consumed before the pause up to 5 s later.
	gaps["has yet to copy the master's offsets"] = func(m *migrating) {
		time.AfterFunc(5*time.Second, func() {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.master.committed++
		})
	}
	for want, makeGap := range gaps {
		runVirtual(t, want, func(t *testing.T) {
			m := newMigrating(t)
			m.useController(1)
			m.operator["paused "+addr1] = func() { makeGap(m) }
			m.expect(m.line, outcome{waits, want, []string{pauseMaster}})
		})
	}
}

func TestMigrateStopsBeforeThePause(t *testing.T) {
	failure := wire.Reply{Code: wire.ResponseSystemError, Remark: "out of order"}
	for name, c := range map[string]struct {
		setUp  func(*migrating)
		ending ending
		output string
	}{
		"in a dry run":           {func(m *migrating) { m.line += " --dry-run" }, succeeds, addr2 + " is 0 bytes behind"},
		"without a confirmation": {func(m *migrating) { m.line = "migrate" }, fails, "pass --yes"},
		"without a slave":        {func(m *migrating) { m.slave.stop() }, waits, "start peregrine with an empty store"},
		"with only a learner":    {func(m *migrating) { m.slave.settings["asyncLearner"] = "true" }, waits, "start peregrine with"},
		"without a master":       {func(m *migrating) { m.master.stop() }, waits, "waiting: there is no master"},
		"with an unknown role":   {func(m *migrating) { m.override(addr2, wire.RequestGetBrokerHAStatus, failure) }, fails, "out of order"},
		"without a master or a successor": {func(m *migrating) {
			m.master.isMaster = false
			m.slave.stop()
		}, waits, "waiting: there is no master"},
		"if peregrine is the master already": {func(m *migrating) {
			m.master.info["stateHistory"] = "1"
			m.master.topics["T"] = topicT("message.type=LITE") // this would prevent a switch
		}, succeeds, addr1 + " runs peregrine"},
		"with a verified successor beside another slave": {func(m *migrating) {
			m.master.stop()
			m.add("a", addr3).settings[pauseKey] = "1000000000000010016"
		}, waits, "restart " + addr3 + " with brokerId=0"},
		"if Apache's slave may lack compacted messages": {func(m *migrating) {
			m.reverse()
			m.useController(1)
			m.master.info["commitLogMinOffset"] = "500"
			m.master.topics["T"] = topicT("cleanup.policy=COMPACTION")
		}, fails, "older messages of the compaction topic"},
		"if Apache would not read a retry topic": {func(m *migrating) {
			m.reverse()
			m.master.topics["%RETRY%G+T"] = topicT("")
		}, fails, "would not deliver the waiting POP retries"},
		"with two masters": {func(m *migrating) {
			m.useController(1)
			m.slave.isMaster = true
		}, fails, "both " + addr1 + " and " + addr2 + " act as the master"},
		"if the controller fails": {func(m *migrating) {
			m.useController(1)
			m.override(directoryAddr, wire.RequestControllerGetSyncStateData, failure)
		}, fails, "out of order"},
		"if a later broker name cannot be switched": {func(m *migrating) {
			m.add("b", addr3).settings["enableDLegerCommitLog"] = "true"
		}, fails, "a check has failed, and nothing was changed"},
		"if the slave starts with a wrong setting": {func(m *migrating) {
			m.slave.stop()
			m.slave.settings["fileReservedTime"] = "1"
			m.operator["start peregrine"] = func() { m.start(m.slave) }
		}, fails, "cannot switch the master of the broker a: " + addr2 + " has fileReservedTime=1"},
	} {
		runVirtual(t, name, func(t *testing.T) {
			m := newMigrating(t)
			c.setUp(m)
			m.expect(m.line, outcome{ending: c.ending, output: c.output})
		})
	}
}

func TestMigrateAfterThePause(t *testing.T) {
	for name, c := range map[string]struct {
		setUp func(*migrating)
		want  outcome
	}{
		"a third replica without epochs must stop": {func(m *migrating) { m.add("a", addr3) },
			outcome{waits, "stop the slave " + addr3, []string{pauseMaster}}},
		"the slave that is in sync is elected": {func(m *migrating) {
			m.add("a", addr3)
			m.useController(1)
			m.slave.isOutOfSync = true
		}, outcome{succeeds, addr3 + " is the master", []string{pauseMaster, "elect " + addr3, resumeMaster}}},
		"nothing resumes until the successor serves": {func(m *migrating) {
			m.useController(1)
			m.slave.info["brokerActive"] = "false"
		}, outcome{waits, addr2 + " is taking over", []string{pauseMaster, electSuccessor}}},
		"a former master that is down may still be paused": {func(m *migrating) {
			m.useController(1)
			m.operator["elected "+addr2] = m.master.stop
		}, outcome{succeeds, "may still be paused", []string{pauseMaster, electSuccessor}}},
		"a successor that loses records in its restart stays paused": {func(m *migrating) {
			m.addOperator()
			m.operator["with brokerId=0"] = func() { m.slave.logEnd-- }
		}, outcome{fails, "ends at 999, but had 1000 bytes",
			[]string{pauseMaster, markSuccessor, "stop the master", "restart the successor"}}},
		"a master that takes sends again ends the verification": {func(m *migrating) {
			m.operator["stop the master"] = func() {
				m.master.settings[pauseKey] = "0"
				m.master.logEnd += 50
			}
		}, outcome{waits, "is 50 bytes behind", []string{pauseMaster, markSuccessor, resumeSuccessor}}},
		"a master that resumes during the comparison is not replaced": {func(m *migrating) {
			m.useController(1)
			m.after(addr1, wire.RequestGetAllConsumerOffset, func() { m.master.settings[pauseKey] = "0" })
			m.operator["has restarted, resumed"] = m.slave.stop
		}, outcome{waits, addr1 + " has restarted, resumed", []string{pauseMaster}}},
		"a master that is deposed during the comparison is not replaced": {func(m *migrating) {
			m.useController(1)
			m.after(addr1, wire.RequestGetAllConsumerOffset, func() { m.master.isMaster = false })
		}, outcome{waits, addr1 + " has restarted, resumed or changed its role", []string{pauseMaster}}},
		"a switch that has begun is not checked again": {func(m *migrating) {
			m.useController(1)
			m.master.settings[pauseKey] = "1000000000000000006"
			m.slave.settings["fileReservedTime"] = "1"
		}, outcome{succeeds, addr1 + " is paused for a switch", []string{electSuccessor, resumeMaster}}},
		"the offsets of a deleted topic or group need no copy": {func(m *migrating) {
			m.useController(1)
			table := map[string]map[int32]int64{"T@G": {0: 7}, "Deleted@G": {0: 1}, "T@deleted": {0: 1}}
			m.override(addr1, wire.RequestGetAllConsumerOffset, bodyOf(wire.ConsumerOffsetWrapper{OffsetTable: table}))
		}, outcome{succeeds, "done", []string{pauseMaster, electSuccessor, resumeMaster}}},
		"a read-only master is read-only again afterwards": {func(m *migrating) {
			m.useController(1)
			m.master.settings["brokerPermission"] = "4"
		}, outcome{succeeds, "done",
			[]string{addr1 + ": pause=1000000000000000004 permission=0", electSuccessor, addr1 + ": pause=0 permission=4"}}},
	} {
		runVirtual(t, name, func(t *testing.T) {
			m := newMigrating(t)
			c.setUp(m)
			m.expect(m.line, c.want)
		})
	}
}

// The successor must lose its mark first. Otherwise an interruption would leave it marked as
// verified while the master takes new messages.
func TestMigrateInTheOtherDirectionCallsASwitchOff(t *testing.T) {
	expectResumes(t, func(t *testing.T) (*fakeCluster, func() string) {
		m := newMigrating(t)
		m.expect(m.line, outcome{waits, "stop the master", []string{pauseMaster, markSuccessor}})
		return m.fakeCluster, func() string { return "migrate --back" }
	}, outcome{succeeds, addr1 + " is the master", []string{pauseMaster, markSuccessor, resumeSuccessor, resumeMaster}})
}
