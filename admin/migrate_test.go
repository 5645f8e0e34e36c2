package admin

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/wire"
)

// migrantWith takes settings and statistics alike, separated by semicolons.
func migrantWith(pairs string) *migrant {
	values := ParseSettings([]byte(strings.ReplaceAll(pairs, ";", "\n")))
	return &migrant{settings: values, info: values}
}

func TestMigrationChecks(t *testing.T) {
	const disk = "commitLogDirCapacity=Total : 2.0 GiB, Free : 1.0 GiB.;commitLogDiskRatio=0.5;diskSpaceWarningLevelRatio=90"
	timers := func(logAge time.Duration) string {
		return fmt.Sprint("timerCongestNum=1;timerMaxDelaySec=259200;earliestMessageTimeStamp=", time.Now().Add(-logAge).UnixMilli())
	}
	for _, c := range []struct{ master, successor, attribute, failure string }{
		{master: "enableSlaveActingMaster=false"},
		{master: "enableSlaveActingMaster=true", failure: "enableSlaveActingMaster"},
		{master: "popConsumerKVServiceEnable=true", failure: "no slave gets them"},
		{master: "enableRetryTopicV2=true", failure: "POP retries"},
		{master: "aclEnable=true", failure: "aclEnable is off"},
		{master: "fileReservedTime=720", successor: "fileReservedTime=48", failure: "set it to 720"},
		{master: "commitLogMaxOffset=500000000", successor: disk},
		{master: "commitLogMaxOffset=1000000000", successor: disk, failure: "to 97%"},
		{successor: "commitLogMinOffset=1024", failure: "syncFromLastFile"},
		{attribute: "cleanup.policy=COMPACTION"},
		{attribute: "cleanup.policy=COMPACTION", master: "commitLogMinOffset=1024", failure: "compaction topic"},
		{master: timers(time.Hour)},
		{master: timers(time.Hour) + ";commitLogMinOffset=1024", failure: "some pending timer messages"},
		{master: timers(50 * time.Hour), failure: "some pending timer messages"},
	} {
		l := &checklist{Migration: &Migration{master: migrantWith(c.master), successor: migrantWith(c.successor)}}
		l.checkApacheFeatures()
		l.checkOwnFeatures(0)
		l.checkTopics(map[string]wire.TopicConfig{"T": {Attributes: ParseSettings([]byte(c.attribute))}})
		l.toApache = true
		l.checkRetryTopics(nil)
		l.checkKeys()
		l.checkDisk()
		l.checkSlave(CheckFailed)
		var failures string
		for _, check := range l.found {
			if check.Verdict == CheckFailed {
				failures += check.Detail
			}
		}
		if (failures == "") != (c.failure == "") || !strings.Contains(failures, c.failure) {
			t.Errorf("%+v: %q", c, failures)
		}
	}
}

// The two brokers have different defaults, so the same broker.conf can give them different modes.
func TestMigrationWarnsOfAnotherFlushMode(t *testing.T) {
	for _, c := range []struct{ master, successor, verdict, detail string }{
		{"ASYNC_FLUSH", "SYNC_FLUSH", CheckWarning, "sends will survive a power cut but wait for its disk"},
		{"SYNC_FLUSH", "ASYNC_FLUSH", CheckWarning, "set it to SYNC_FLUSH, as on the master"},
		{"SYNC_FLUSH", "SYNC_FLUSH", CheckPassed, "agrees with the master"},
	} {
		master, successor := migrantWith("flushDiskType="+c.master), migrantWith("flushDiskType="+c.successor)
		l := &checklist{Migration: &Migration{master: master, successor: successor}}
		l.checkKeys()
		if len(l.found) != 1 || l.found[0].Verdict != c.verdict || !strings.Contains(l.found[0].Detail, c.detail) {
			t.Errorf("%+v: found %+v", c, l.found)
		}
	}
}

func TestSuccessorThatHasLostRecordsStaysPaused(t *testing.T) {
	m := &Migration{master: migrantWith(pauseKey + "=1000000000000005016;commitLogMaxOffset=499")}
	if step, _ := m.finish(t.Context()); step.State != MigrationRefused || !strings.Contains(step.Detail, "had 500 bytes") {
		t.Errorf("%+v", step)
	}
}
