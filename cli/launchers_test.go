package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/exit"
)

func writeFiles(t *testing.T, files map[string]string) {
	t.Helper()
	for name, content := range files {
		if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestLauncherSettings(t *testing.T) {
	t.Chdir(t.TempDir())
	writeFiles(t, map[string]string{
		"apache/DLedgerController/dledger-a/0": "",

		"conf/broker.conf": "brokerName=usual",
		"own.conf":         "brokerName=own\nstorePathRootDir=/own\nperegrine.http=7\nperegrine.grpcListen=9",
		"local.json":       `{"proxyMode": "LOCAL", "brokerConfigPath": "own.conf", "namesrvAddr": "json:1"}`,
	})
	t.Setenv(config.LayoutEnv, config.LayoutImage)
	// Outside the image, only root may look into /root.
	defer func(path string) { config.OperatorFile = path }(config.OperatorFile)
	config.OperatorFile = "absent.conf"
	t.Setenv("HOME", "/home/mq")
	t.Setenv("ROCKETMQ_HOME", ".")
	for _, c := range []struct{ java, args, want string }{
		{"", "mqbroker",
			"storePathRootDir=/home/mq/store peregrine.namesrvListen=off peregrine.grpcListen=off peregrine.http=off"},
		{"", "serve", "storePathRootDir=/home/mq/store peregrine.http=0.0.0.0:10920"},
		{"", "serve -c own.conf", "storePathRootDir=/own peregrine.http=7"},
		{"-Xmx1g -Duser.home=/opt", "mqbroker autoCreateTopicEnable=false", "storePathRootDir=/opt/store autoCreateTopicEnable=false"},
		{`"-Duser.home=/opt"`, "serve", "storePathRootDir=/opt/store"},
		{"-Duser.home=/opt", "mqbroker --configFile own.conf", "storePathRootDir=/own peregrine.grpcListen=9"},
		{"-Duser.home=/none -Dtls.server.mode=enforcing", "mqnamesrv",
			"kvConfigPath=/none/namesrv/kvConfig.json tls.server.mode=enforcing"},
		{"-Drocketmq.namesrv.addr=a:1 -Dtls.enable=true", "mqbroker", "namesrvAddr=a:1 useTLS=true"},
		{"", "mqbroker --enable-proxy", "brokerName=usual peregrine.grpcListen=8081 remotingListenPort=8080 peregrine.http=off"},
		{"", "mqbroker -c own.conf --enable-proxy", "brokerName=own"},
		{"", "mqproxy -n a:1", "remotingListenPort=8080 peregrine.http=off"},
		{"", "mqproxy -pm local -bc own.conf", "brokerName=own"},
		{"", "mqproxy -pc local.json", "brokerName=own namesrvAddr=json:1"},
		{"", "mqproxy -pc=local.json -n a:1", "namesrvAddr=a:1"},
		{"", "mqcontroller controllerDLegerPeers=a-h:1 controllerDLegerSelfId=a controllerDLegerGroup=g", "controllerDLegerGroup=g"},
		{"-Duser.home=apache", "mqcontroller controllerDLegerPeers=a-h:1 controllerDLegerSelfId=a controllerDLegerGroup=g",
			"controllerStorePath=apache/DLedgerController"},
		{"", "mqcontroller controllerType=jRaft jRaftServerId=b:1 jRaftInitConf=a:1,b:1 jRaftControllerRPCAddr=a:2,b:2",
			"controllerDLegerPeers=n0-a:2;n1-b:2 controllerDLegerSelfId=n1 controllerStorePath=/home/mq/jRaftController"},
	} {
		t.Setenv("JAVA_OPT_EXT", c.java)
		var out strings.Builder
		if code := Main("", strings.Fields(c.args+" -p"), &out, &out); code != exit.OK || strings.Contains(out.String(), "local.json") {
			t.Fatalf("%s: exit code %d: %s", c.args, code, &out)
		}
		for want := range strings.FieldsSeq(c.want) {
			if !strings.Contains(out.String(), want+"\n") {
				t.Errorf("%s with %q lacks %s", c.args, c.java, want)
			}
		}
	}
}

func TestLaunchersRejectBadInput(t *testing.T) {
	t.Setenv(config.LayoutEnv, "") // restores what a launcher sets
	for args, want := range map[string]string{
		"mqbroker --nosuch":   "--nosuch",
		"mqbroker -pm local":  "--enable-proxy",
		"mqbroker word":       "key=value",
		"mqnamesrv -x":        "-x",
		"mqcontroller -x":     "-x",
		"mqproxy -pm other":   "cluster or local",
		"mqshutdown":          "1 arg",
		"mqshutdown brokers":  "brokers",
		"mqadmin nosuch -t T": "peregrine help",

		"mqadmin printmsg -t T":                             "peregrine consume",
		"mqadmin sendMessage -t T -p x -i 1":                "-i needs -b",
		"mqadmin resetOffsetByTime -g G -t T -s 2026-01-31": "invalid time",
		"mqadmin resetOffsetByTime -g G -t T -s now -o 1":   "-o needs",
		"mqadmin updateStaticTopic -c C -t T -qn many":      "totalQueueNum",
		"tools.sh org.example.Other argument":               "without a JVM",
		"mqadmin TOPICLIST -x":                              "-x",
		"mqadmin topicList word":                            "word",
		"mqadmin topicList -n 127.0.0.1:1":                  "cannot connect",
		"mqadmin updateTopic -t T":                          "clusterName",
		"mqadmin updateTopic -c C -t T -a key=value":        "+KEY=VALUE",
		"mqadmin updateSubGroup -c C -g G -o yes":           "true or false",
		"mqadmin updateSubGroup -c C -g G -p {":             "retry policy",
		"mqadmin deleteTopic -t T --clusterName=":           "is empty",
		"mqadmin deleteAcl -c C -s User:u --resources=":     "is empty",
	} {
		var stdout, stderr strings.Builder
		code := Main("", strings.Fields(args), &stdout, &stderr)
		if code == exit.OK || stdout.Len() > 0 || strings.Count(stderr.String(), "\n") != 1 || !strings.Contains(stderr.String(), want) {
			t.Errorf("%s: exit code %d, want one line with %q\nstdout: %s\nstderr: %s", args, code, want, &stdout, &stderr)
		}
	}
}
