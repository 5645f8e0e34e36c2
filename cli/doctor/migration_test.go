package doctor

import (
	"os"
	"strings"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// findingsOf returns the findings of one check for some settings, each with its fix.
func findingsOf(t *testing.T, check func(*doctor), settings string) (text string) {
	t.Helper()
	d := &doctor{fs: sysio.OS{}}
	d.checkConfig(strings.Fields("-c " + os.DevNull + " storePathRootDir=" + t.TempDir() + " " + settings))
	d.findings = nil
	check(d)
	for _, f := range d.findings {
		text += f.Verdict + " " + f.Detail + "; " + f.Fix + "\n"
	}
	return text
}

// expectFindings maps settings to a text that the findings must contain, or to "" for no finding.
func expectFindings(t *testing.T, check func(*doctor), cases map[string]string) {
	t.Helper()
	for settings, want := range cases {
		got := findingsOf(t, check, settings)
		if !strings.Contains(got, want) || (want == "" && got != "") {
			t.Errorf("%s: the findings are %q, want %q", settings, got, want)
		}
	}
}

func TestPortsThatAreLeftToChance(t *testing.T) {
	const decided = " peregrine.grpcListen=off peregrine.http=10920"
	expectFindings(t, (*doctor).checkOwnPorts, map[string]string{
		"":                                     "",
		"namesrvAddr=192.0.2.1:9876":           "warn the defaults of peregrine.grpcListen, peregrine.http open",
		"namesrvAddr=192.0.2.1:9876" + decided: "",
		"namesrvAddr=127.0.0.1:9876" + decided: "warn the defaults of peregrine.namesrvListen open",
	})
}

func TestReplicationThatWouldDoLess(t *testing.T) {
	const master = "brokerRole=ASYNC_MASTER "
	expectFindings(t, (*doctor).checkReplication, map[string]string{
		master:                                "",
		master + "aclEnable=true":             "peregrine.apachePeers",
		master + "authenticationEnabled=true": "peregrine.apachePeers",
		master + "tls.server.mode=enforcing":  "peregrine.apachePeers",
		master + "aclEnable=true peregrine.apachePeers=mq:9876": "peregrine.apachePeers",
		master + "aclEnable=true peregrine.apachePeers=mq":      "",
		"aclEnable=true namesrvAddr=192.0.2.1:9876":             "peregrine.apachePeers",
		"aclEnable=true":                                    "",
		"brokerRole=SYNC_MASTER":                            "",
		"brokerRole=SLAVE brokerId=1":                       "slaveReadEnable=true",
		"brokerRole=SLAVE brokerId=1 slaveReadEnable=false": "",
	})
}

func TestKeysThatHaveChangedSinceRocketMQ4(t *testing.T) {
	storeWith := func(dataVersion string) string {
		root := t.TempDir()
		testutil.Must(t, os.Mkdir(root+"/config", 0o700))
		testutil.Must(t, os.WriteFile(root+"/config/topics.json", []byte(`{"dataVersion":`+dataVersion+`}`), 0o600))
		return "storePathRootDir=" + root
	}
	four, five := storeWith(`{"counter":1}`), storeWith(`{"counter":1,"stateVersion":0}`)
	expectFindings(t, (*doctor).checkStoreOfRocketMQ4, map[string]string{
		four:                                     "transactionCheckInterval=60000",
		four + " transactionCheckInterval=30000": "",
		four + " haListenPort=7":                 "remove haListenPort",
		five + " haListenPort=7":                 "",
	})
}

func TestAccountsThatWouldStopTheStart(t *testing.T) {
	expectFindings(t, (*doctor).checkAccounts, map[string]string{
		"aclEnable=true rocketmqHome=/missing": "/missing/conf/plain_acl.yml",
		`authenticationEnabled=true initAuthenticationUser={"username":"admin","password":"a-long-password"}`: "",
	})
}
