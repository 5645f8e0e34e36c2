//go:build integration

package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const catalogPassword = "the-password-of-everyone"

// brokerNames is a cluster with access control whose broker names have one replica each. Its name
// server and its only controller are in a node of another cluster, so that any name can fail.
type brokerNames struct {
	interop.CommandLine
	services *interop.Replica
	common   interop.Conf
	password string // the file
}

func startBrokerNames(t *testing.T) *brokerNames {
	interop.PeregrineOnly(t)
	k := &brokerNames{CommandLine: interop.CommandLine{T: t, Namesrv: interop.Address(interop.FreeBrokerPort(t))},
		password: filepath.Join(t.TempDir(), "password")}
	interop.Must(t, os.WriteFile(k.password, []byte(catalogPassword), 0o600))
	k.Flags = "--cluster DefaultCluster --access-key admin --secret-key-file " + k.password
	controller := interop.Address(interop.FreeBrokerPort(t))
	k.common = interop.Conf{"authenticationEnabled": "true", "authorizationEnabled": "true",
		"peregrine.clusterSecret": strings.Repeat("s", 32),
		"initAuthenticationUser":  `{"username":"admin","password":"` + catalogPassword + `"}`, "namesrvAddr": k.Namesrv,
		"enableControllerMode": "true", "controllerAddr": controller, "autoCreateSubscriptionGroup": "false"}
	k.services = k.prepare("services", interop.Conf{"brokerClusterName": "Services", "peregrine.namesrvListen": k.Namesrv,
		"enableControllerInNamesrv": "true", "controllerDLegerGroup": "g", "controllerDLegerPeers": "n0-" + controller,
		"controllerDLegerSelfId": "n0"}).Start()
	return k
}

func (k *brokerNames) prepare(name string, settings ...interop.Conf) *interop.Replica {
	r := interop.NewReplica(k.T, false, k.common, interop.Conf{"brokerName": name}, interop.Merged(settings...))
	r.Security.Credentials = wire.Credentials{AccessKey: "admin", SecretKey: catalogPassword}
	return r
}

// serve returns as soon as the broker is in the routes.
func (k *brokerNames) serve(r *interop.Replica, changes ...interop.Conf) *interop.Replica {
	r.Start(changes...)
	k.awaitListed(r, true)
	return r
}

func (k *brokerNames) kill(r *interop.Replica) {
	r.Kill()
	k.awaitListed(r, false)
}

func (k *brokerNames) awaitListed(r *interop.Replica, want bool) {
	interop.Await(k.T, fmt.Sprint("the registration of ", r), func() error {
		out, errs, _ := k.Try("cluster")
		return interop.Unless(strings.Contains(out, r.Addr()) == want, "%s%s", out, errs)
	})
}

// awaitOK is for a command that needs a name to have joined, which it does while it serves.
func (k *brokerNames) awaitOK(line string) {
	interop.Await(k.T, line, func() error {
		out, errs, code := k.Try(line)
		return interop.Unless(code == 0, "%s%s", out, errs)
	})
}

func (k *brokerNames) createUser(name string) {
	k.OK("user create --password-file " + k.password + " " + name)
}

func TestABrokerNameThatIsNewOrWasDownCatchesUp(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.createUser("fired")
	k.OK("acl grant fired topic:T --actions pub")
	k.OK("group create G --orderly")
	k.OK("quota set user:fired --produce-bytes 1000")
	k.OK("topic create T -q 1 --attribute reserve.time=49")
	k.OK("config set fileReservedTime=720 --yes")

	b := k.serve(k.prepare("b"))
	k.Is("acl list -b b", "user,resource", "fired,Topic:T")
	k.Is("group describe G", "broker,orderly", "a,true b,true")
	k.Is("quota list -b b", "subject", "User:fired")
	k.Is("config get fileReservedTime", "value", "720 720")
	b.CreateTopic("T", 2) // as mqadmin does, without the attributes
	expectTopic(t, b, "T", "2 map[reserve.time:49]")
	k.OK("topic create Old -q 1")
	k.OK("produce Old -b b m")
	k.Fails("user delete fired -b a --yes", "--broker does not apply")
	k.OK("topic create OnlyB -b b")
	k.OK("topic create Fifo -b b --type fifo")

	k.kill(b)
	k.Fails("topic create Fifo -b a", "would break the topic's order")
	k.OK("topic delete Fifo --yes")
	k.Fails("topic create OnlyB -b a --type fifo", "is also on b")
	k.OK("topic delete OnlyB --yes")
	k.OK("user delete fired --yes")
	k.OK("group delete G --yes")
	k.OK("topic update T --attribute reserve.time=100")
	k.OK("config set fileReservedTime=721 --yes")
	k.Fails("topic update T -q 3", "has not reached a broker that is down: b")
	if _, err := a.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Old"}, ""); err == nil {
		t.Error("a deletion of mqadmin has succeeded, although the topic would return")
	}
	k.OK("topic delete Old --yes")
	k.Fails("topic create Old -b a", "b has yet to delete the former topic")
	if out, _, code := k.Try("health --max-disk 100"); code != 1 || !strings.Contains(out, "down, and in no route") {
		t.Errorf("health without b: exit code %d\n%s", code, out)
	}

	k.serve(b)
	k.Is("user list -b b", "user", "admin")
	k.Is("group list", "group", "")
	k.Is("topic list -b b", "topic", "T")
	k.Is("config get fileReservedTime", "value", "721 721")
	expectTopic(t, b, "T", "2 map[reserve.time:100]")
	k.OK("topic create Old -q 1")
	k.Is("topic describe Old", "messages", "0")
	k.OK("health --max-disk 100")

	k.services.Kill()
	if _, err := a.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"H"}`); err == nil {
		t.Error("a change has succeeded without the controller")
	}
	b.CreateTopic(wire.RetryPrefix+"H", 1)
}

func TestATopicThatWasDeletedWhileItsReplicasWereDownGetsNoRoute(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	pair := interop.Conf{"totalReplicas": "2", "allAckInSyncStateSet": "true", "minInSyncReplicas": "2"}
	master := k.prepare("b", pair).Start(interop.Conf{"brokerElectionPriority": "1"})
	slave := k.prepare("b", pair).Start()
	k.awaitOK("health --max-disk 100 --min-brokers 2")
	k.OK("topic create T -q 1")
	interop.FreezeProcess(t, slave.Process.Pid())
	k.Fails("produce T -b b unconfirmed --timeout 1s", "")
	k.kill(slave)
	k.kill(master)
	k.OK("topic delete T --yes")

	// The master registers its former topics while it waits for the slave to confirm the message.
	k.serve(master)
	k.serve(slave)
	k.awaitOK("health --max-disk 100 --min-brokers 2")
	nameServer, err := client.Dial(k.Namesrv, wire.EncodingJSON, time.Minute)
	interop.Must(t, err)
	defer nameServer.Close()
	query := client.Request{Code: wire.RequestGetRouteInfoByTopic, Header: wire.GetRouteInfoRequestHeader{Topic: "T"}}
	interop.Await(t, "the end of the route", func() error {
		response, err := nameServer.Do(query, time.Minute)
		interop.Must(t, err)
		return interop.Unless(wire.ResponseCode(response.Code) == wire.ResponseTopicNotExist, "%s", response.Body)
	})
}

func TestNoCommandLooksCompleteWhileANameIsDown(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.OK("topic create T -q 1")
	k.OK("group create G")
	k.kill(b)

	k.Fails("cluster export", "broker b is down")
	k.Fails("topic export T", "broker b is down")
	k.OK("topic export T -b a")
	if _, errs, _ := k.Try("consume T -b a"); strings.Contains(errs, "down") {
		t.Errorf("a warning of a name that is not selected: %s", errs)
	}
	k.Stdin = "topics: {T: {queues: 1}}"
	k.Fails("apply -f - --prune --yes", "broker b is down")
	stopsAt(k.CommandLine, "apply -f -", "has not reached a broker that is down: b")
	for line, want := range map[string]string{
		"apply -f - --dry-run":                "leaves out each broker that is down: b",
		"consume T":                           "leaves out each broker that is down: b",
		"topic describe T":                    "leaves out each broker that is down: b",
		"dlq list":                            "leaves out each broker that is down: b",
		"group lag G":                         "leaves out each broker that is down: b",
		"cluster retire typo --stopped --yes": "misspelled",
	} {
		if _, errs, code := k.Try(line); code != 0 || !strings.Contains(errs, want) {
			t.Errorf("%s: exit code %d, %s", line, code, errs)
		}
	}
}

func TestAChangeFailsForADownNameWithoutAController(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b", interop.Conf{"enableControllerMode": "false"}))
	k.createUser("fired")
	k.kill(b)
	stopsAt(k.CommandLine, "user delete fired --yes", "has not reached a broker that is down: b")
}

func TestARemovedNameBringsNothingDeletedBack(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.createUser("fired")
	k.OK("group create G")
	k.OK("topic create Old -q 1")
	k.OK("topic create Kept -q 1 -b b")
	k.OK("produce Kept m")
	k.kill(b)
	k.OK("cluster retire b --stopped --yes")
	k.OK("user delete fired --yes")
	k.createUser("hired")
	k.OK("group delete G --yes")
	k.OK("topic delete Old --yes")

	b.Start()
	k.awaitOK("controller elect b 1 --yes -a " + k.common["controllerAddr"])
	k.awaitListed(b, true)
	k.Is("user list -b b", "user", "admin hired")
	k.Is("group list", "group", "")
	k.Is("topic list -b b", "topic", "Kept")
	k.Is("topic describe Kept", "messages", "1")
	k.Is("cluster diff", "key", "")
}

func TestANameThatHasServedWithoutTheControllersKeepsItsMessages(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.createUser("fired")
	k.OK("topic create T -q 1")
	b.Stop()
	k.awaitListed(b, false)
	k.OK("user delete fired --yes")
	k.OK("topic delete T --yes")

	k.serve(b, interop.Conf{"enableControllerMode": "false"})
	k.OK("produce T m")
	k.kill(b)
	k.serve(b, interop.Conf{"enableControllerMode": "true"})
	k.Is("topic describe T", "messages", "1")
	k.Is("user list -b b", "user", "admin")
	k.OK("health --max-disk 100")
}

func TestGroupsThatCreatedThemselvesAreNoDifference(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.common["autoCreateSubscriptionGroup"] = "true"
	k.serve(k.prepare("a"))
	k.serve(k.prepare("b"))
	k.OK("topic create T -q 1 -b b")
	k.OK("produce T m")
	k.Becomes("consume T -g G", "body", "m")
	k.OK("config set autoCreateSubscriptionGroup=false --yes")
	k.Is("group describe G", "broker", "b")
	k.Is("cluster diff", "key", "")
}

func expectTopic(t *testing.T, r *interop.Replica, topic, want string) {
	t.Helper()
	response, err := r.Call(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, "")
	interop.Must(t, err)
	var config wire.TopicConfig
	interop.Must(t, wire.DecodeBody(response.Body, &config))
	if got := fmt.Sprint(config.ReadQueueNums, config.Attributes); got != want {
		t.Errorf("%s on %v: got %s, want %s", topic, r, got, want)
	}
}

func TestToolsMayRepeatAChangeAtEachMaster(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.OK("topic create T -q 1 --attribute reserve.time=49")
	k.createUser("u")
	for _, line := range []string{"acl grant u topic:T --actions pub", "acl delete u --yes", "topic update T --attribute reserve.time=",
		"group create G --attribute priority.factor=1", "group update G --attribute priority.factor=", "group delete G --yes"} {
		k.OK(line)
	}
	if _, err := b.Call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "u"}, `{"password":"another-password"}`); err == nil {
		t.Error("a user was created twice")
	}

	// What a tool asks of one broker must not cost the other its messages.
	_, err := a.Call(wire.RequestUpdateBrokerConfig, nil, "fileReservedTime=1")
	interop.Must(t, err)
	_, err = a.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "T"}, "")
	interop.Must(t, err)
	k.Is("cluster diff", "key", "")
	k.Is("config get fileReservedTime", "value", "1 72")
	expectTopic(t, b, "T", "1 map[]")

	interop.FreezeProcess(t, b.Process.Pid())
	k.OK("user delete u --yes --timeout 5s")
	b.Signal(syscall.SIGCONT)
	k.Becomes("user list -b b", "user", "admin")
	k.awaitOK("health --max-disk 100")
	k.Stdin = "the-next-password-of-admin"
	k.OK("user update admin --password-file -")
}

func TestDifferencesBetweenExistingBrokersAreListed(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a", interop.Conf{"enableControllerMode": "false"}))
	b := k.serve(k.prepare("b", interop.Conf{"enableControllerMode": "false"}))
	k.createUser("fired")
	k.createUser("hired -b a")
	k.OK("group create G")
	k.OK("group create Same")
	k.OK("acl grant admin topic:A topic:B --actions pub -b a")
	k.OK("acl grant admin topic:B topic:A --actions pub -b b")
	k.OK("group update G --retries 3 -b b")
	k.OK("topic create T -q 1 --attribute reserve.time=1")
	k.OK("topic update T --attribute reserve.time=49 -b b")
	k.kill(b)
	k.Fails("user delete fired --yes", "has not reached a broker that is down: b")

	k.kill(a)
	k.serve(a, interop.Conf{"enableControllerMode": "true"})
	k.OK("config set fileReservedTime=1 --yes -b a")
	stopsAt(k.CommandLine, "config set deleteWhen=05 --yes", "has not reached a broker that is down: b")
	k.serve(b, interop.Conf{"enableControllerMode": "true"})
	k.awaitOK("cluster diff")
	k.OK("topic update T -q 2")
	k.Fails("user create fired --password-file "+k.password, "exists already")
	if _, errs, _ := k.Try("acl grant fired topic:T --actions pub"); !strings.Contains(errs, "first choose one broker's version") {
		t.Errorf("a change of a user that only b has: %s", errs)
	}
	k.Is("cluster diff", "broker,key", "b,group/G b,setting/deleteWhen b,topic/T b,user/fired b,user/hired")
	if out, _, code := k.Try("health --max-disk 100"); code != 1 || !strings.Contains(out, "has 5 differences") {
		t.Errorf("health with differences: exit code %d\n%s", code, out)
	}

	k.OK("cluster adopt b topic/T --yes")
	k.OK("cluster adopt a --yes")
	k.OK("health --max-disk 100")
	k.Is("user list -b b", "user", "admin hired")
	expectTopic(t, a, "T", "2 map[reserve.time:49]")
}

func TestANewBrokerNameOpensTheUsersAfterTheSecretHasChanged(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.createUser("u")
	a.Kill()
	k.services.Kill()
	k.common["peregrine.clusterSecret"] = strings.Repeat("t", 32)
	k.services.Start(k.common)

	b := k.prepare("b").Start()
	interop.Await(t, "the reason why b waits", func() error {
		return interop.Unless(strings.Contains(interop.LogTail(b.Process.LogFile), "no secret in broker.conf decrypts"),
			"it is not in the log")
	})
	k.awaitListed(b, false)
	k.serve(a, k.common)
	k.awaitListed(b, true)
	k.Is("user list -b b", "user", "admin u")
}

func TestFormerControllersUndoNoChange(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.OK("topic create T -q 1")
	k.createUser("fired")
	a.Stop()
	k.services.Stop()
	backup := filepath.Join(t.TempDir(), "store")
	interop.Must(t, os.CopyFS(backup, os.DirFS(k.services.Store())))

	k.services.Start()
	k.serve(a)
	k.OK("user delete fired --yes")
	a.Stop()
	k.services.Stop()
	k.services.Start(interop.Conf{"storePathRootDir": backup})
	k.serve(a)
	k.Is("cluster diff", "key,problem", "user/fired,is missing here")
}

// The brokers have no broker.conf in which to save a setting.
func TestNewControllersGetTheSettings(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.OK("config set fileReservedTime=720 --yes")
	k.createUser("u")
	a.Stop()
	k.services.Stop()
	k.services.Start(interop.Conf{"storePathRootDir": t.TempDir()})
	a.Start()
	k.awaitOK("controller elect a 1 --yes -a " + k.common["controllerAddr"])
	k.awaitOK("cluster diff")
	k.serve(k.prepare("b"))
	k.Is("config get fileReservedTime", "value", "720 720")
	k.Is("user list -b b", "user", "admin u")
}

func TestASettingOfTheCatalogLastsUntilItIsUnset(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.OK("config set fileReservedTime=24 --yes")
	k.kill(b)
	k.serve(b, interop.Conf{"fileReservedTime": "720"})
	k.Is("config get fileReservedTime", "value", "24 24")
	k.Is("cluster diff", "broker,key", "b,setting/fileReservedTime")

	k.OK("config set fileReservedTime=12 --yes -b b")
	k.kill(b)
	k.OK("config unset fileReservedTime --yes")
	k.serve(b)
	k.Is("config get fileReservedTime", "value", "72 720")
	k.OK("health --max-disk 100")
}

func TestSettingsChangeOnAMasterThatCannotAppend(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a", interop.Conf{"minInSyncReplicas": "2"}))
	k.Fails("group create G", "in-sync replicas not enough")
	k.Is("config set fileReservedTime=1 --yes", "to", "1")
	k.Is("config set fileReservedTime=2 --yes", "to", "2")
}
