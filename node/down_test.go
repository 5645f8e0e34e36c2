package node

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"peregrine/cli/commands"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// startWithBrokerDown returns broker-a, which has topic T and group g. So had broker-b, which has
// stopped. There is no controller.
func startWithBrokerDown(t *testing.T) *testServer {
	a := startServer(t, "peregrine.dev=true")
	t.Run("while broker-b runs", func(t *testing.T) {
		b := startServer(t, "peregrine.namesrvListen=off", "namesrvAddr="+a.nameServer, "brokerName=broker-b", "peregrine.graceMs=0")
		a.awaitCommand("health --max-disk 100 --min-brokers 2")
		a.fillTopicAndGroup()
		b.fillTopicAndGroup()
	})
	a.awaitCommand("cluster", "is down: broker-b")
	return a
}

func (s *testServer) fillTopicAndGroup() {
	s.createTopics("T")
	s.createGroup("g")
	s.send("T", 0, "m", "UNIQ_KEY", "ID1", "KEYS", "k")
	s.commit("g", "T", 0, 0)
}

// exemptCommands need not name a broker that is down. An entry also covers the subcommands.
var exemptCommands = map[string]string{
	"context":                  "it uses only a local file",
	"backup list":              "it reads only a directory",
	"backup verify":            "it reads only a directory",
	"cluster drain":            "it is for one node",
	"cluster grow":             "it is for one broker name",
	"cluster migrate":          "it is for one broker name",
	"cluster promote":          "it asks only the controllers, which list the brokers that are down",
	"controller":               "it asks only the controllers, which list the brokers that are down",
	"support-bundle":           "its file has the result of health",
	"mqadmin getNamesrvConfig": "it asks only the name servers",
	"mqadmin updateKvConfig":   "it changes only the name servers",
}

// commandArguments has the arguments of each command that needs some. DIR is a directory.
var commandArguments = map[string]string{
	"produce": "T m", "consume": "T", "request": "T m --timeout 1s", "reply": "Absent", "top": "-c 1 -i 100ms",
	"apply": "-f DIR/definitions -y", "health": "--max-disk 100", "backup": "DIR/backup",
	"topic create": "New", "topic update": "T -q 5", "topic describe": "T", "topic delete": "T -y", "topic export": "T",
	"topic import": "T DIR/export", "topic restore": "T --from DIR/backup -y",
	"group create": "new", "group update": "g --retries 3", "group delete": "g -y", "group describe": "g", "group lag": "g",
	"group members": "g", "group unsubscribe": "g T --yes",
	"group seek": "g --to beginning -y", "group stack": "g c", "group why": "g", "group unblock": "g -y",
	"message id": "T ID1", "message key": "T k", "message offset": "T 0 0", "message history": "T ID1", "message redeliver": "T ID1 g",
	"message cancel": "T ID1 -y", "message commit": "T ID1 -y", "message rollback": "T ID1 -y",
	"dlq redrive": "g -y", "dlq skip": "g -y", "lite lag": "g", "lite parent": "T", "lite describe": "T l",
	"cluster add": "broker-a --all-topics --wait 0s", "cluster retire": "broker-a --dry-run --wait 0s", "cluster adopt": "broker-a",
	"config set": "fileReservedTime=9 -y", "config unset": "fileReservedTime -y",
	"user create": "u --password-file DIR/password", "user update": "u --type super", "user get": "u", "user delete": "u -y",
	"acl grant": "u topic:T -a pub", "acl revoke": "u topic:T -y", "acl get": "u", "acl delete": "u -y",
	"quota set": "topic:Other --produce-messages 9", "quota delete": "topic:Other",

	"mqadmin updateTopic": "CLUSTER -t T", "mqadmin deleteTopic": "CLUSTER -t T", "mqadmin topicRoute": "-t T",
	"mqadmin topicStatus": "-t T", "mqadmin updateStaticTopic": "CLUSTER -t T --totalQueueNum 2", "mqadmin sendMessage": "-t T -p m",
	"mqadmin updateSubGroup": "CLUSTER -g g", "mqadmin deleteSubGroup": "CLUSTER -g g", "mqadmin consumerConnection": "-g g",
	"mqadmin resetOffsetByTime": "-g g -t T -s 0", "mqadmin brokerStatus": "CLUSTER", "mqadmin getBrokerConfig": "CLUSTER",
	"mqadmin updateBrokerConfig": "CLUSTER -k fileReservedTime -v 9",
	"mqadmin createUser":         "CLUSTER -u u -p p", "mqadmin updateUser": "CLUSTER -u u -p p", "mqadmin deleteUser": "CLUSTER -u u",
	"mqadmin getUser": "CLUSTER -u u", "mqadmin listUser": "CLUSTER", "mqadmin listAcl": "CLUSTER",
	"mqadmin getAcl": "CLUSTER -s User:u", "mqadmin deleteAcl": "CLUSTER -s User:u",
	"mqadmin createAcl": "CLUSTER -s User:u -r Topic:T -a Pub -d Allow",
	"mqadmin updateAcl": "CLUSTER -s User:u -r Topic:T -a Pub -d Allow",
}

func allCommands() *cobra.Command {
	root := &cobra.Command{Use: "peregrine", SilenceUsage: true}
	controller := &cobra.Command{Use: "controller"}
	controller.AddCommand(commands.ControllerCommands()...)
	root.AddCommand(append(commands.Commands(), controller, commands.Mqadmin())...)
	return root
}

// commandPaths lists the commands below parent that do work and are not exempt.
func commandPaths(parent *cobra.Command) (paths []string) {
	for _, cmd := range parent.Commands() {
		path := strings.TrimPrefix(cmd.CommandPath(), "peregrine ")
		if exemptCommands[path] != "" {
			continue
		}
		if !cmd.HasSubCommands() || path == "cluster" || path == "backup" {
			paths = append(paths, path)
		}
		paths = append(paths, commandPaths(cmd)...)
	}
	return paths
}

// It does not run in parallel, because Mqadmin sets a global variable of cobra.
func TestEveryCommandNamesABrokerThatIsDown(t *testing.T) {
	a := startWithBrokerDown(t)
	dir := t.TempDir()
	a.check(os.WriteFile(filepath.Join(dir, "definitions"), []byte("topics: {T: {queues: 4}}"), 0o600))
	a.check(os.WriteFile(filepath.Join(dir, "password"), []byte("secret"), 0o600))
	a.run("topic export T -b broker-a " + filepath.Join(dir, "export"))
	expand := strings.NewReplacer("DIR", dir, "CLUSTER", "-c DefaultCluster")
	succeeds := map[string]bool{
		"health": false, "cluster replicas": false, "group seek": false, "group create": false, "group update": false,
		"group delete": false, "topic create": false, "topic update": false, "topic delete": false, "config set": false,
		"quota set": false, "apply": false, "cluster export": false, "topic export": false, "message key": false, "backup": false,
		"produce": true, "consume": true, "cluster status": true, "mqadmin resetOffsetByTime": true, "mqadmin deleteTopic": true,
		"group unsubscribe": false, "topic restore": false,
	}
	for _, path := range commandPaths(allCommands()) {
		a.fillTopicAndGroup()
		var out strings.Builder
		root := allCommands()
		root.SetOut(&out)
		root.SetErr(&out)
		root.SetIn(strings.NewReader(""))
		root.SetArgs(strings.Fields(path + " " + expand.Replace(commandArguments[path]) + " -n " + a.nameServer))
		err := root.Execute()
		if !regexp.MustCompile(`down: broker-b|broker-b(:| is) down`).MatchString(out.String()) {
			t.Errorf("%s does not say that broker-b is down, and is not exempt:\n%s", path, &out)
		}
		if want, matters := succeeds[path]; matters && want != (err == nil) {
			t.Errorf("%s: error %v, want success: %t", path, err, want)
		}
	}
}

func TestEveryConsoleActionNamesABrokerThatIsDown(t *testing.T) {
	t.Parallel()
	a := startWithBrokerDown(t)
	const refused = http.StatusUnprocessableEntity
	statuses := map[string]int{"send": http.StatusOK, "redrive": http.StatusOK, "redeliver": http.StatusOK,
		"create-topic": refused, "update-topic": refused, "delete-topic": refused, "update-group": refused, "seek": refused}
	source, err := os.ReadFile("console/changes.go")
	a.check(err)
	actions := regexp.MustCompile(`"(\S+)": +\{run: \(\*changeRun\)`).FindAllStringSubmatch(string(source), -1)
	testutil.Equal(t, "the number of actions", len(actions), len(statuses))
	const body = `{"topic":"T","group":"g","body":"m","queues":"5","retries":"3","to":"end","confirmed":true%s}`
	for _, action := range actions {
		id := map[string]string{"redeliver": `,"id":"ID1"`}[action[1]]
		a.change(action[1], fmt.Sprintf(body, id), statuses[action[1]], "is down: broker-b")
	}
	a.awaitAs("", "topics", "is down: broker-b")
}

// awaitUnhealthy waits until health fails with a line that contains want.
func (s *testServer) awaitUnhealthy(flags, want string) {
	s.t.Helper()
	testutil.Eventually(s.t, "health to fail with: "+want, func() bool {
		out, err := s.command("health --max-disk 100 " + flags)
		return err != nil && strings.Contains(out, want)
	})
}

func TestHealthFailsUntilAGroupCanLoseANode(t *testing.T) {
	t.Parallel()
	s, controller, startReplica := startCatalog(t)
	master := startReplica()
	startReplica()
	// A third replica registers, and then loses its store.
	conn, err := client.Dial(controller, wire.EncodingJSON, time.Minute)
	s.check(err)
	defer conn.Close()
	s.do(conn, client.Request{Code: wire.RequestControllerApplyBrokerID, Header: wire.ApplyBrokerIDRequestHeader{
		ClusterName: "DefaultCluster", BrokerName: "broker-b", AppliedBrokerID: 3, RegisterCheckCode: "127.0.0.1:3"}})
	awaitExpected := func(n int) {
		master.node.manager.Refresh()
		testutil.Eventually(t, fmt.Sprint(n, " expected replicas"), func() bool { return master.node.cfg.Copies().Total == n })
	}
	awaitExpected(3)
	s.awaitUnhealthy("--skip-controller", "only 2 of 3 replicas in sync, and cannot lose a node")

	startReplica()
	awaitExpected(4)
	s.awaitUnhealthy("", `"peregrine controller remove broker-b 3"`)
	s.do(conn, client.Request{Code: wire.RequestCleanBrokerData, Header: wire.CleanControllerBrokerDataRequestHeader{
		BrokerName: "broker-b", BrokerIDs: "3", CleanLivingBroker: true}})
	awaitExpected(3)
	s.awaitCommand("health --max-disk 100", "3 replicas in sync")
}

func TestHealthFailsIfTheOnlyControllerRunsInAReplica(t *testing.T) {
	t.Parallel()
	s, _, startReplica := startController(t)
	startReplica("brokerName=broker-a")
	s.awaitUnhealthy("", "with only 1 controller, no master can be elected if the node "+s.addr)
}

func TestHealthFailsForASyncMasterWithoutItsSlave(t *testing.T) {
	t.Parallel()
	s := startServer(t, "brokerRole=SYNC_MASTER", "totalReplicas=2", "inSyncReplicas=2", "haListenPort="+testutil.FreePort(t))
	s.awaitUnhealthy("", "so no send gets SEND_OK; inSyncReplicas is 2")
}

func TestHealthFailsWhileAnOldRegionServes(t *testing.T) {
	t.Parallel()
	west, _, _ := startCatalog(t)
	t.Run("while east runs", func(t *testing.T) {
		east, _, _ := startController(t, "namesrvAddr="+west.nameServer)
		west.awaitUnhealthy("", fmt.Sprintf("both %s and %s act as its master", west.addr, east.addr))
	})
	west.run("health --max-disk 100")
}

func TestHealthFailsIfAnotherBrokerAnswersAtAnAdvertisedAddress(t *testing.T) {
	t.Parallel()
	a := startServer(t)
	other := startServer(t, "brokerName=other")
	conn, err := client.Dial(a.nameServer, wire.EncodingJSON, time.Minute)
	a.check(err)
	defer conn.Close()
	a.do(conn, client.Request{Code: wire.RequestRegisterBroker, Header: wire.RegisterBrokerRequestHeader{BrokerName: "broker-b",
		BrokerAddr: other.addr, ClusterName: "DefaultCluster"}})
	a.awaitUnhealthy("", "another broker, other, answers at this address")
}

func TestHealthFailsForAHalfSecuredCluster(t *testing.T) {
	t.Parallel()
	const secret = "peregrine.clusterSecret=0123456789abcdefghijklmnopqrstuvwxyz"
	a := startServer(t, secret)
	b := a.startBeside(append([]string{secret, "brokerName=broker-b", "tls.server.mode=enforcing"}, withUsers...)...)
	password := filepath.Join(t.TempDir(), "password")
	a.check(os.WriteFile(password, []byte("hunter2"), 0o600))
	for _, what := range []string{"demands a login", "checks permissions", "demands TLS"} {
		a.awaitUnhealthy("--tls-insecure --access-key root --secret-key-file "+password,
			fmt.Sprintf("%s %s, but %s does not", b.addr, what, a.addr))
	}
	a.awaitUnhealthy("", "no master responds")
}

func TestTheConsoleOfASlaveShowsTheCluster(t *testing.T) {
	t.Parallel()
	_, _, startReplica := startCatalog(t)
	master := startReplica()
	slave := startReplica()
	master.fillTopicAndGroup()
	slave.awaitAPI("overview?master=true", "addr messagesIn", master.addr+" 1")
	slave.awaitAPI("overview?master=true&node="+slave.addr, "addr", slave.addr)

	master.join("one", "g", "T", "*")
	slave.join("one", "g", "T", "*")
	slave.awaitAPI("connections", "clientId", "one")
	slave.awaitAPI("connections?group=g", "clientId", "one")
}

func TestHealthTriesTheGRPCAddress(t *testing.T) {
	t.Parallel()
	web := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(web.Close)
	for name, c := range map[string]struct {
		settings []string
		want     string
	}{
		"its own port":    {nil, "grpc=answers"},
		"a closed port":   {[]string{"peregrine.grpcAdvertise=127.0.0.1:1"}, "warning=this machine gets no answer"},
		"another program": {[]string{"peregrine.grpcAdvertise=" + web.Listener.Addr().String()}, "does not serve gRPC"},
	} {
		t.Run(name, func(t *testing.T) {
			startServer(t, c.settings...).awaitCommand("health --max-disk 100 --template {{.check}}={{.detail}}", c.want)
		})
	}
}
