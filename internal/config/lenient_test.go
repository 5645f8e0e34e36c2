package config

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestFilesThatStartApacheLoadWithAWarning(t *testing.T) {
	for line, want := range map[string]string{
		"brokerId = 0 # the master":           "brokerId=0",
		"fileReservedTime=999999999":          "fileReservedTime=8760000",
		"bindAddress=":                        "bindAddress=127.0.0.1",
		"aclEnable=":                          "aclEnable=false",
		"flushDiskType=":                      "flushDiskType=SYNC_FLUSH",
		"deleteWhen=":                         "deleteWhen=04",
		"listenPort=":                         "listenPort=10911",
		"flushIntervalCommitLog=0":            "flushIntervalCommitLog=1",
		"serverChannelMaxIdleTimeSeconds=0":   "serverChannelMaxIdleTimeSeconds=86400",
		"registerNameServerPeriod=1000":       "registerNameServerPeriod=10000",
		"reputMessageServiceThreadNum=65":     "peregrine.reputShards=64",
		"mapedFileSizeConsumeQueue=300000":    "mappedFileSizeConsumeQueue=6000000",
		"mappedFileSizeConsumeQueue=300000 ":  "mappedFileSizeConsumeQueue=6000000",
		"mappedFileSizeCommitLog=1G":          "mappedFileSizeCommitLog=1073741824",
		"mappedFileSizeCommitLog=2147483648":  "mappedFileSizeCommitLog=1073741824",
		"flushDiskType=async_flush # faster":  "flushDiskType=ASYNC_FLUSH",
		"flushDiskType=ASYNC":                 "flushDiskType=ASYNC_FLUSH",
		"brokerRole=MASTER":                   "brokerRole=ASYNC_MASTER",
		"brokerName=broker-a # first":         "brokerName=broker-a",
		"transientStorePoolEnable=true":       "writeWithoutMmap=true",
		"brokerRole=SYNC_MASTER # two copies": "brokerRole=SYNC_MASTER",
	} {
		c, report, err := load(line + "\n")
		if err != nil {
			t.Errorf("%s: %v", line, err)
			continue
		}
		key, value, _ := strings.Cut(want, "=")
		equal(t, line, keyNamed(t, key).Get(c), value)
		if got := report.Lines(); len(got) == 0 || !strings.Contains(got[0], "broker.conf:1") {
			t.Errorf("%s: warnings %q", line, got)
		}
	}
}

func TestUnsafeValuesInFilesAreErrors(t *testing.T) {
	for _, line := range []string{
		"flushDiskType=SYNC", "brokerRole=SLAVE", "brokerRole=SYNC",
		"authorizationEnabled=true", "duplicationEnable=true", "brokerRole=ASYNC_SLAVE", "flushDiskType=DURABLE", "tls.server.mode=",
		"fileReservedTime=3 days", "fileReservedTime=720h", "fileReservedTime=1,000", "maxMessageSize=8M", "diskMaxUsedSpaceRatio=0.88",
		"listenPort=${PORT}", "brokerIP1=${HOST_IP}", "brokerIP2=a b", "deleteWhen=02:00", "namesrvAddr=a:9876,b:9876",
		"aclEnable=ture", "autoCreateTopicEnable=flase", "timerWheelEnable=", "cleanFileForciblyEnable=never",
		"fileReservedTime=-1", "transactionCheckMax=-1", "peregrine.trustedNetworks=0.0.0.0",
		"peregrine.trustedNetworks=203.0.113.1-203.0.113.9",
		"tlsServerMode=enforce", "listenPort=65536", "mappedFileSizeCommitLog=100", "messageDelayLevel=1s 5x", "peregrine.eventLoops=x",
	} {
		if _, _, err := load("\n" + line); err == nil || !strings.HasPrefix(err.Error(), "broker.conf:2: "+line) {
			t.Errorf("%s: %v", line, err)
		}
	}
}

func TestConfigFileSelectsApachesStore(t *testing.T) {
	env := func(name string) string { return map[string]string{"HOME": "/home/mq"}[name] }
	for args, want := range map[string]string{"": "peregrine-data", "-c f": "/home/mq/store", "-c f --store /data": "/data"} {
		c, _, err := Cmdline.Load(strings.Fields(args), env, func(string) ([]byte, error) { return []byte("brokerName=a"), nil })
		if err != nil {
			t.Fatal(err)
		}
		equal(t, args, c.StorePathRootDir, want)
	}
}

func TestBrokerMayUseThePortOfAnUnneededNameServer(t *testing.T) {
	if c, _, err := load("namesrvAddr=other:9876\nlistenPort=9878"); err != nil || c.NamesrvListen != Off {
		t.Errorf("the embedded name server is not off: %v", err)
	}
}

func TestNamesrvFilesFollowTheSameRules(t *testing.T) {
	loadFile := func(text string, args ...string) (*Config, map[string]string, Report, error) {
		return LoadNamesrv("namesrv.conf", append(args, "tls.config.file="), func(string) ([]byte, error) { return []byte(text), nil })
	}
	for line, want := range map[string]string{
		"listenPort=9877 # second":          "listenPort=9877",
		"listenPort=9880":                   "peregrine.http=off",
		"serverChannelMaxIdleTimeSeconds=0": "serverChannelMaxIdleTimeSeconds=86400",
		"bindAddress=":                      "bindAddress=127.0.0.1",
	} {
		c, _, report, err := loadFile(line)
		if err != nil {
			t.Errorf("%s: %v", line, err)
			continue
		}
		key, value, _ := strings.Cut(want, "=")
		equal(t, line, keyNamed(t, key).Get(c), value)
		if got := report.Lines(); len(got) != 1 || !strings.Contains(got[0], "namesrv.conf:1") {
			t.Errorf("%s: warnings %q", line, got)
		}
	}
	// A name server has no VIP port, and the broker's keys mean nothing to it.
	c, own, _, err := loadFile("listenPort=1\nbrokerRole=SLAVE\nenableTopicList=true", "listenPort=9882", "enableTopicList=false")
	if err != nil {
		t.Fatal(err)
	}
	testutil.Equal(t, "listenPort", c.ListenPort, 9882)
	testutil.Equal(t, "HTTP address", c.HTTP, NamesrvHTTP)
	testutil.Equal(t, "the name server's own keys", own, map[string]string{"brokerRole": "SLAVE", "enableTopicList": "false"})
	for _, args := range [][]string{{"listenPort=x"}, {"listenPort"}, {"peregrine.http=9876"}} {
		if _, _, _, err := loadFile("", args...); err == nil {
			t.Errorf("%v is accepted", args)
		}
	}
}

func TestNamesMayContainBlanksAsInApache(t *testing.T) {
	c, _, err := load("brokerName=broker a\nbrokerClusterName=Test Cluster")
	if err != nil || c.BrokerName != "broker a" || c.BrokerClusterName != "Test Cluster" {
		t.Errorf("the names are not kept: %v", err)
	}
}

func TestLinesThatHaveRunTogetherStopTheStartAndShowNoSecret(t *testing.T) {
	for text, want := range map[string]string{
		"storePathRootDir=/data\\\nflushDiskType=SYNC_FLUSH": "broker.conf:1: the setting flushDiskType is a part of another value",
		"unknown=D:\\\\mq\\\r\naclEnable = true":             "broker.conf:1: the setting aclEnable is",
		"brokerName=a aclEnable=true":                        "broker.conf:1: the setting aclEnable is",
		"aclEnable=true peregrine.clusterSecret=hunter2":     "broker.conf:1: the setting peregrine.clusterSecret is",
		"peregrine.clusterSecrethunter2":                     "broker.conf:1: expected KEY=VALUE",
		"peregrine.clusterSecrt\uff1dhunter2":                "broker.conf:1: expected KEY=VALUE",
		"bindAdress=127.0.0.1":                               "did you mean bindAddress?",
	} {
		_, report, err := load(text)
		if got := fmt.Sprint(err, report.Lines()); err == nil || !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%q: got %s, want an error with %q", text, got, want)
		}
	}
	c, _ := mustLoad(t, "brokerId=0 # for a slave, brokerId=1")
	equal(t, "brokerId before a comment that names a key", c.BrokerId, 0)
}

func TestValuesOnWhichStoredDataDependsKeepTheirQuotes(t *testing.T) {
	for _, key := range []string{"brokerName", "brokerClusterName", "controllerDLegerGroup", "storeType", "peregrine.tier"} {
		c, report := mustLoad(t, key+`="defaultRocksDB"`)
		equal(t, key, keyNamed(t, key).Get(c), `"defaultRocksDB"`)
		testutil.Contains(t, "the warnings for "+key, lines(report.Lines()), "broker.conf:1", "stored data")
	}
}

func TestAnEmptySwitchIsNoChoice(t *testing.T) {
	_, report := mustLoad(t, "authenticationEnabled=\naclEnable=#true\nenableControllerMode\nauthorizationEnabled=false")
	testutil.Equal(t, "the keys that count as set", slices.Collect(maps.Keys(report.Origins)), []string{"authorizationEnabled"})
}
