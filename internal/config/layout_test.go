package config

import (
	"fmt"
	"testing"

	"peregrine/internal/testutil"
)

// loadWithJavaOptions loads a broker.conf as the launcher mqbroker does.
func loadWithJavaOptions(options, conf string) (*Config, Report, error) {
	env := map[string]string{LayoutEnv: LayoutArchive, "JAVA_OPT_EXT": options, "ROCKETMQ_HOME": "/home"}
	return Cmdline.Load([]string{"-c", "f"}, func(name string) string { return env[name] }, filesOf(map[string]string{"f": conf}))
}

func TestSystemPropertiesApply(t *testing.T) {
	c, report, err := loadWithJavaOptions("-Xmx1g -Drocketmq.broker.diskSpaceWarningLevelRatio=0.98 "+
		"-Drocketmq.broker.diskSpaceCleanForciblyRatio=0.57 -Drocketmq.broker.rebalance.lockMaxLiveTime=90000 "+
		"-Drocketmq.broker.multiPathSplitter=; -Drocketmq.acl.plain.file=/conf/mine.yml",
		"diskSpaceWarningLevelRatio=90\nstorePathCommitLog=/a;/b;/c\nreadOnlyCommitLogStorePaths=/c\naclEnable=true")
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "the limit for sends", c.DiskSpaceWarningLevelRatio, 98)
	equal(t, "the limit for unexpired files", c.DiskSpaceCleanForciblyRatio, 57)
	equal(t, "the lifetime of a lock", c.LockTTL, 90000)
	equal(t, "the ACL file", c.AclFile, "/home/conf/mine.yml")
	testutil.Equal(t, "the log's directories", c.WritableLogDirs(), []string{"/a", "/b"})
	testutil.Equal(t, "warnings", report.Lines(), nil)
}

func TestAnInvalidSystemPropertyStopsTheStart(t *testing.T) {
	for _, property := range []string{"rocketmq.broker.diskSpaceWarningLevelRatio=98%", "rocketmq.broker.rebalance.lockMaxLiveTime=0"} {
		_, _, err := loadWithJavaOptions("-D"+property, "")
		equal(t, property, fmt.Sprint(err), "environment JAVA_OPT_EXT: "+property+": expected a number above 0")
	}
}

func TestASystemPropertyThatCannotApplySaysWhatHappensInstead(t *testing.T) {
	for property, want := range map[string]string{
		"com.rocketmq.remoting.frameMaxLength=33554432": "a frame has at most 16 MiB; maxMessageSize",
		"rocketmq.zone.mode=true":                       "a server uses the brokers of all zones",
		"com.rocketmq.remoting.socket.backlog=100":      "docs/reference/image.md has the closest keys",
	} {
		_, report, err := loadWithJavaOptions("-D"+property, "")
		equal(t, property+": error", err, nil)
		testutil.Contains(t, property, lines(report.Lines()), want)
	}
}

func TestTheZoneComesFromAPropertyOrAVariable(t *testing.T) {
	t.Setenv(LayoutEnv, LayoutArchive)
	t.Setenv("ROCKETMQ_ZONE", "east")
	for options, want := range map[string]string{"": "east", "-Drocketmq.zone=west": "west"} {
		t.Setenv("JAVA_OPT_EXT", options)
		c, _, err := Load(nil, Getenv, filesOf(nil))
		if err != nil {
			t.Fatal(err)
		}
		equal(t, options, c.Zone, want)
	}
}
