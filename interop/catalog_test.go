//go:build integration

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/wire"
)

const catalogPassword = "the-password-of-everyone"

// brokerNames is a cluster with access control whose broker names have one replica each. Its name
// server and its only controller are in a node of another cluster, so that any name can fail.
type brokerNames struct {
	commandLine
	services *replica
	common   conf
	password string // the file
}

func startBrokerNames(t *testing.T) *brokerNames {
	peregrineOnly(t)
	k := &brokerNames{commandLine: commandLine{T: t, namesrv: address(freePort(t))}, password: filepath.Join(t.TempDir(), "password")}
	must(t, os.WriteFile(k.password, []byte(catalogPassword), 0o600))
	k.flags = "--cluster DefaultCluster --access-key admin --secret-key-file " + k.password
	controller := address(freePort(t))
	k.common = conf{"authenticationEnabled": "true", "authorizationEnabled": "true", "peregrine.clusterSecret": strings.Repeat("s", 32),
		"initAuthenticationUser": `{"username":"admin","password":"` + catalogPassword + `"}`, "namesrvAddr": k.namesrv,
		"enableControllerMode": "true", "controllerAddr": controller, "autoCreateSubscriptionGroup": "false"}
	k.services = k.prepare("services", conf{"brokerClusterName": "Services", "peregrine.namesrvListen": k.namesrv,
		"enableControllerInNamesrv": "true", "controllerDLegerGroup": "g", "controllerDLegerPeers": "n0-" + controller,
		"controllerDLegerSelfId": "n0"}).start()
	return k
}

func (k *brokerNames) prepare(name string, settings ...conf) *replica {
	r := newReplica(k.T, false, k.common, conf{"brokerName": name}, merged(settings...))
	r.security.Credentials = wire.Credentials{AccessKey: "admin", SecretKey: catalogPassword}
	return r
}

// serve returns as soon as the broker is in the routes.
func (k *brokerNames) serve(r *replica, changes ...conf) *replica {
	r.start(changes...)
	k.awaitListed(r, true)
	return r
}

func (k *brokerNames) kill(r *replica) {
	r.kill()
	k.awaitListed(r, false)
}

func (k *brokerNames) awaitListed(r *replica, want bool) {
	await(k.T, fmt.Sprint("the registration of ", r), func() error {
		out, errs, _ := k.run("cluster")
		return unless(strings.Contains(out, r.addr()) == want, "%s%s", out, errs)
	})
}

// awaitOK is for a command that needs a name to have joined, which it does while it serves.
func (k *brokerNames) awaitOK(line string) {
	await(k.T, line, func() error {
		out, errs, code := k.run(line)
		return unless(code == 0, "%s%s", out, errs)
	})
}

func (k *brokerNames) createUser(name string) {
	k.ok("user create --password-file " + k.password + " " + name)
}

func TestABrokerNameThatIsNewOrWasDownCatchesUp(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.createUser("fired")
	k.ok("acl grant fired topic:T --actions pub")
	k.ok("group create G --orderly")
	k.ok("quota set user:fired --produce-bytes 1000")
	k.ok("topic create T -q 1 --attribute reserve.time=99")
	k.ok("config set fileReservedTime=720 --yes")

	b := k.serve(k.prepare("b"))
	k.is("acl list -b b", "user,resource", "fired,Topic:T")
	k.is("group describe G", "broker,orderly", "a,true b,true")
	k.is("quota list -b b", "subject", "User:fired")
	k.is("config get fileReservedTime", "value", "720 720")
	b.createTopic("T", 2) // as mqadmin does, without the attributes
	expectTopic(t, b, "T", "2 map[reserve.time:99]")
	k.ok("topic create Old -q 1")
	k.ok("produce Old -b b m")
	k.fails("user delete fired -b a --yes", "--broker does not apply")
	k.ok("topic create OnlyB -b b")
	k.ok("topic create Fifo -b b --type fifo")

	k.kill(b)
	k.fails("topic create Fifo -b a", "would break the topic's order")
	k.ok("topic delete Fifo --yes")
	k.fails("topic create OnlyB -b a --type fifo", "is also on b")
	k.ok("topic delete OnlyB --yes")
	k.ok("user delete fired --yes")
	k.ok("group delete G --yes")
	k.ok("topic update T --attribute reserve.time=100")
	k.ok("config set fileReservedTime=721 --yes")
	k.fails("topic update T -q 3", "has not reached what is down: b")
	if _, err := a.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Old"}, ""); err == nil {
		t.Error("a deletion of mqadmin has succeeded, although the topic would return")
	}
	k.ok("topic delete Old --yes")
	k.fails("topic create Old -b a", "b has yet to delete the former topic")
	if out, _, code := k.run("health --max-disk 100"); code != 1 || !strings.Contains(out, "in the catalog, but down") {
		t.Errorf("health without b: exit code %d\n%s", code, out)
	}

	k.serve(b)
	k.is("user list -b b", "user", "admin")
	k.is("group list", "group", "")
	k.is("topic list -b b", "topic", "T")
	k.is("config get fileReservedTime", "value", "721 721")
	expectTopic(t, b, "T", "2 map[reserve.time:100]")
	k.ok("topic create Old -q 1")
	k.is("topic describe Old", "messages", "0")
	k.ok("health --max-disk 100")

	k.services.kill()
	if _, err := a.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"H"}`); err == nil {
		t.Error("a change has succeeded without the controller")
	}
	b.createTopic(wire.RetryPrefix+"H", 1)
}

func TestNoCommandLooksCompleteWhileANameIsDown(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.ok("topic create T -q 1")
	k.ok("group create G")
	k.kill(b)

	k.fails("cluster export", "broker b is down")
	k.fails("topic export T", "broker b is down")
	k.ok("topic export T -b a")
	if _, errs, _ := k.run("consume T -b a"); strings.Contains(errs, "down") {
		t.Errorf("a warning of a name that is not selected: %s", errs)
	}
	k.stdin = "topics: {T: {queues: 1}}"
	k.fails("apply -f - --prune --yes", "broker b is down")
	k.stopsAt("apply -f -", "has not reached what is down: b")
	for line, want := range map[string]string{
		"apply -f - --dry-run":                "leaves out what is down: b",
		"consume T":                           "leaves out what is down: b",
		"topic describe T":                    "leaves out what is down: b",
		"dlq list":                            "leaves out what is down: b",
		"group lag G":                         "leaves out what is down: b",
		"cluster retire typo --stopped --yes": "misspelled",
	} {
		if _, errs, code := k.run(line); code != 0 || !strings.Contains(errs, want) {
			t.Errorf("%s: exit code %d, %s", line, code, errs)
		}
	}
}

func TestAChangeFailsForADownNameWithoutAController(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b", conf{"enableControllerMode": "false"}))
	k.createUser("fired")
	k.kill(b)
	k.stopsAt("user delete fired --yes", "has not reached what is down: b")
}

func TestARemovedNameBringsNothingDeletedBack(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.createUser("fired")
	k.ok("group create G")
	k.ok("topic create Old -q 1")
	k.ok("topic create Kept -q 1 -b b")
	k.ok("produce Kept m")
	k.kill(b)
	k.ok("cluster retire b --stopped --yes")
	k.ok("user delete fired --yes")
	k.createUser("hired")
	k.ok("group delete G --yes")
	k.ok("topic delete Old --yes")

	b.start()
	k.awaitOK("controller elect b 1 --yes -a " + k.common["controllerAddr"])
	k.awaitListed(b, true)
	k.is("user list -b b", "user", "admin hired")
	k.is("group list", "group", "")
	k.is("topic list -b b", "topic", "Kept")
	k.is("topic describe Kept", "messages", "1")
	k.is("cluster diff", "key", "")
}

func TestGroupsThatCreatedThemselvesAreNoDifference(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.common["autoCreateSubscriptionGroup"] = "true"
	k.serve(k.prepare("a"))
	k.serve(k.prepare("b"))
	k.ok("topic create T -q 1 -b b")
	k.ok("produce T m")
	k.becomes("consume T -g G", "body", "m")
	k.ok("config set autoCreateSubscriptionGroup=false --yes")
	k.is("group describe G", "broker", "b")
	k.is("cluster diff", "key", "")
}

func expectTopic(t *testing.T, r *replica, topic, want string) {
	t.Helper()
	response, err := r.call(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, "")
	must(t, err)
	var config wire.TopicConfig
	must(t, wire.DecodeBody(response.Body, &config))
	if got := fmt.Sprint(config.ReadQueueNums, config.Attributes); got != want {
		t.Errorf("%s on %v: got %s, want %s", topic, r, got, want)
	}
}

func TestToolsMayRepeatAChangeAtEachMaster(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	b := k.serve(k.prepare("b"))
	k.ok("topic create T -q 1 --attribute reserve.time=99")
	k.createUser("u")
	for _, line := range []string{"acl grant u topic:T --actions pub", "acl delete u --yes", "topic update T --attribute reserve.time=",
		"group create G --attribute priority.factor=1", "group update G --attribute priority.factor=", "group delete G --yes"} {
		k.ok(line)
	}
	if _, err := b.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "u"}, `{"password":"another-password"}`); err == nil {
		t.Error("a user was created twice")
	}

	// What a tool asks of one broker must not cost the other its messages.
	_, err := a.call(wire.RequestUpdateBrokerConfig, nil, "fileReservedTime=1")
	must(t, err)
	_, err = a.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "T"}, "")
	must(t, err)
	k.is("cluster diff", "key", "")
	k.is("config get fileReservedTime", "value", "1 72")
	expectTopic(t, b, "T", "1 map[]")

	freeze(t, b.process.Pid())
	k.ok("user delete u --yes --timeout 5s")
	b.signal(syscall.SIGCONT)
	k.becomes("user list -b b", "user", "admin")
	k.awaitOK("health --max-disk 100")
	k.stdin = "the-next-password-of-admin"
	k.ok("user update admin --password-file -")
}

func TestDifferencesBetweenExistingBrokersAreListed(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a", conf{"enableControllerMode": "false"}))
	b := k.serve(k.prepare("b", conf{"enableControllerMode": "false"}))
	k.createUser("fired")
	k.createUser("hired -b a")
	k.ok("group create G")
	k.ok("group create Same")
	k.ok("acl grant admin topic:A topic:B --actions pub -b a")
	k.ok("acl grant admin topic:B topic:A --actions pub -b b")
	k.ok("group update G --retries 3 -b b")
	k.ok("topic create T -q 1 --attribute reserve.time=1")
	k.ok("topic update T --attribute reserve.time=99 -b b")
	k.kill(b)
	k.fails("user delete fired --yes", "has not reached what is down: b")

	k.kill(a)
	k.serve(a, conf{"enableControllerMode": "true"})
	k.ok("config set fileReservedTime=1 --yes -b a")
	k.stopsAt("config set deleteWhen=05 --yes", "has not reached what is down: b")
	k.serve(b, conf{"enableControllerMode": "true"})
	k.awaitOK("cluster diff")
	k.ok("topic update T -q 2")
	k.fails("user create fired --password-file "+k.password, "exists already")
	if _, errs, _ := k.run("acl grant fired topic:T --actions pub"); !strings.Contains(errs, "settle that first") {
		t.Errorf("a change of a user that only b has: %s", errs)
	}
	k.is("cluster diff", "broker,key", "b,group/G b,setting/deleteWhen b,topic/T b,user/fired b,user/hired")
	if out, _, code := k.run("health --max-disk 100"); code != 1 || !strings.Contains(out, "has 5 differences") {
		t.Errorf("health with differences: exit code %d\n%s", code, out)
	}

	k.ok("cluster adopt b topic/T --yes")
	k.ok("cluster adopt a --yes")
	k.ok("health --max-disk 100")
	k.is("user list -b b", "user", "admin hired")
	expectTopic(t, a, "T", "2 map[reserve.time:99]")
}

func TestANewBrokerNameOpensTheUsersAfterTheSecretHasChanged(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.createUser("u")
	a.kill()
	k.services.kill()
	k.common["peregrine.clusterSecret"] = strings.Repeat("t", 32)
	k.services.start(k.common)

	b := k.prepare("b").start()
	await(t, "the reason why b waits", func() error {
		return unless(strings.Contains(LogTail(b.process.LogFile), "no secret in broker.conf opens"), "it is not in the log")
	})
	k.awaitListed(b, false)
	k.serve(a, k.common)
	k.awaitListed(b, true)
	k.is("user list -b b", "user", "admin u")
}

func TestFormerControllersUndoNoChange(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.ok("topic create T -q 1")
	k.createUser("fired")
	a.stop()
	k.services.stop()
	backup := filepath.Join(t.TempDir(), "store")
	must(t, os.CopyFS(backup, os.DirFS(k.services.store())))

	k.services.start()
	k.serve(a)
	k.ok("user delete fired --yes")
	a.stop()
	k.services.stop()
	k.services.start(conf{"storePathRootDir": backup})
	k.serve(a)
	k.is("cluster diff", "key,problem", "user/fired,is missing here")
}

// The brokers have no broker.conf in which to save a setting.
func TestNewControllersGetTheSettings(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	a := k.serve(k.prepare("a"))
	k.ok("config set fileReservedTime=720 --yes")
	k.createUser("u")
	a.stop()
	k.services.stop()
	k.services.start(conf{"storePathRootDir": t.TempDir()})
	a.start()
	k.awaitOK("controller elect a 1 --yes -a " + k.common["controllerAddr"])
	k.awaitOK("cluster diff")
	k.serve(k.prepare("b"))
	k.is("config get fileReservedTime", "value", "720 720")
	k.is("user list -b b", "user", "admin u")
}

func TestSettingsChangeOnAMasterThatCannotAppend(t *testing.T) {
	t.Parallel()
	k := startBrokerNames(t)
	k.serve(k.prepare("a", conf{"minInSyncReplicas": "2"}))
	k.fails("group create G", "in-sync replicas not enough")
	k.is("config set fileReservedTime=1 --yes", "to", "1")
	k.is("config set fileReservedTime=2 --yes", "to", "2")
}
