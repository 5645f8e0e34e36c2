//go:build full

package clients

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// aclScenarios work with automatically created topics, since the Go client cannot create any.
var aclScenarios = []string{"send", "compressed", "push-one", "retry"}

// Each version runs with one header encoding, and the current one over TLS.
func TestJavaClientsWithACL(t *testing.T) {
	for version, options := range map[string][]string{"4.9.4": nil, "5.5.0": {"-Drocketmq.serialize.type=ROCKETMQ", "-Dtls.enable=true"}} {
		t.Run(version, func(t *testing.T) {
			c := interop.JavaClient(version, interop.Need(t, "acl", func() (string, error) {
				return interop.Tools.ClientClassPath(version)
			}), options...)
			broker, _ := startWithACL(t, interop.QuickTransactions(interop.BrokerConfig{}).Values)
			runScenarios(t, c, broker, appUser, append(aclScenarios, "orderly", "request-reply", "lite")...)
			r := c.Start(t, broker, interop.NewRun(), append(appUser, "transactions=30", "transaction")...)
			r.Finish()
			interop.ReportProblems(t, interop.CheckCompleted(r.Of("transaction")))
			interop.ReportProblems(t, interop.CheckTransactions(r.Of("transaction"), 30, "commit", "check"))
			checkNothingWasDenied(t, broker)
			interop.CheckRejected(t, c, broker, "username cannot be null", "push-one")
		})
	}
}

func TestGoClientWithACL(t *testing.T) {
	c := interop.GoClient(interop.Need(t, "acl", func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) }))
	broker, _ := startWithACL(t, nil)
	runScenarios(t, c, broker, append([]string{"tls=true"}, appUser...), aclScenarios...)
	checkNothingWasDenied(t, broker)
	interop.CheckRejected(t, c, broker, "check signature failed", "user=app", "password=wrong", "push-one")
}

// The SDK uses TLS by default.
func TestJavaSDKWithACL(t *testing.T) {
	broker, root := startWithACL(t, interop.SDKSettings)
	scenarios := []string{"push", "delay", "transaction"}
	for _, name := range scenarios {
		h := wire.CreateTopicRequestHeader{Topic: name, DefaultTopic: interop.TemplateTopic, ReadQueueNums: 4, WriteQueueNums: 4, Perm: 6,
			TopicFilterType: wire.TopicFilterSingleTag}
		if kind := interop.SDKScenarios[name].MessageType; kind != "" {
			h.Attributes = new("+message.type=" + kind)
		}
		_, err := interop.CallOK(root, wire.RequestUpdateAndCreateTopic, h, "")
		interop.Must(t, err)
	}
	endpoint := "endpoint=" + broker.GRPCAddr()
	r := interop.JavaSDK(t).Start(t, broker, "", append(append([]string{endpoint}, appUser...), scenarios...)...)
	defer r.LogOnFailure()
	r.Finish()
	for _, name := range scenarios {
		checkSDKScenario(t, name, r.Of(name))
	}
	checkNothingWasDenied(t, broker)
	interop.CheckRejected(t, interop.JavaSDK(t), broker, "", endpoint, "push")
	if !strings.Contains(broker.Logs(), "request=QueryRoute") {
		t.Error("the anonymous SDK has failed for another reason")
	}
}

func TestMqadminManagesUsersAndCopiesThemBothWays(t *testing.T) {
	const root, provider = "root:root-secret", "org.apache.rocketmq.auth.%s.provider.Local%sMetadataProvider"
	broker, _ := startWithACL(t, nil)
	run, ours := interop.SigningMqadmin(t, "5.5.0", broker.NameServer()), broker.Addr()
	run("", "listUser -b "+ours, "username cannot be null")
	run(root, "createUser -c DefaultCluster -u ops -p ops-secret", "success")
	run("ops:ops-secret", "updateTopic -b "+ours+" -t T", "User:ops has no permission to access Topic:T")
	run(root, "createAcl -b "+ours+" -s User:ops -r Topic:T*,Group:G -a Create,Get -d Allow -i 127.0.0.0/8", "success")
	run(root, "updateAcl -b "+ours+" -s User:ops -r Topic:Tx -a All -d Deny", "success")
	run(root, "deleteAcl -b "+ours+" -s User:ops -r Group:G", "success")
	interop.Must(t, broker.Stop(syscall.SIGKILL))
	interop.Must(t, broker.Start())
	run("ops:ops-secret", "updateTopic -b "+ours+" -t T", "success")
	run("ops:ops-secret", "updateTopic -b "+ours+" -t Tx", "the decision is deny")
	run(root, "getAcl -b "+ours+" -s User:ops", "Topic:T*", "127.0.0.0/8", "Deny")
	run(root, "getUser -b "+ours+" -u ops", "Normal", "enable")

	interop.Need(t, "acl", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	values := map[string]string{"authenticationMetadataProvider": fmt.Sprintf(provider, "authentication", "Authentication"),
		"authorizationMetadataProvider": fmt.Sprintf(provider, "authorization", "Authorization")}
	maps.Copy(values, interop.ACLSettings)
	apache, err := interop.StartTestApache(t.TempDir(), values)
	interop.Must(t, err)
	defer apache.Stop(syscall.SIGKILL)
	fresh := interop.StartBroker(t, interop.BrokerConfig{Name: "acl", Values: values}, true)
	for _, direction := range []string{"-f " + ours + " -t " + apache.Addr(), "-f " + apache.Addr() + " -t " + fresh.Addr()} {
		run(root, "copyUser "+direction, "success")
		run(root, "copyAcl "+direction, "success")
	}
	for _, code := range []wire.RequestCode{wire.RequestAuthListUser, wire.RequestAuthListACL} {
		var bodies []string
		for _, addr := range []string{ours, apache.Addr(), fresh.Addr()} {
			cmd, err := interop.CallOK(interop.DialSigned(t, addr, "root", "root-secret"), code, nil, "")
			interop.Must(t, err)
			bodies = append(bodies, string(cmd.Body))
		}
		if bodies[0] != bodies[1] || bodies[0] != bodies[2] || !strings.Contains(bodies[0], "ops") {
			t.Errorf("request %d to the source, to Apache and to the copy:\n%s", code, strings.Join(bodies, "\n"))
		}
	}
	run(root, "updateUser -b "+ours+" -u ops -s disable", "success")
	run("ops:ops-secret", "updateTopic -b "+ours+" -t T", "User:ops is disabled")
	run(root, "deleteUser -b "+ours+" -u ops", "success")
	run(root, "listAcl -b "+ours, "User:app")
}

func TestOldClientsWithPlainACL(t *testing.T) {
	interop.PeregrineOnly(t)
	file := filepath.Join(t.TempDir(), "plain_acl.yml")
	interop.Must(t, os.WriteFile(file, []byte("accounts:\n- {accessKey: operator, secretKey: 12345678, admin: true}\n"+
		"- {accessKey: app, secretKey: app-sécret, defaultTopicPerm: PUB|SUB, defaultGroupPerm: SUB}\n"), 0o600))
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "acl", Values: map[string]string{"aclEnable": "true",
		"peregrine.aclFile": file}}, true)
	classPath := interop.Need(t, "acl", func() (string, error) { return interop.Tools.ClientClassPath("4.9.4") })
	runScenarios(t, interop.JavaClient("4.9.4", classPath), broker, appUser, "push-one")
	run := interop.SigningMqadmin(t, "4.9.4", broker.NameServer())
	run("app:app-sécret", "updateTopic -c DefaultCluster -t T", "no permission")
	run("operator:12345678", "updateTopic -c DefaultCluster -t T", "success")
	run("operator:12345678", "sendMessage -t T -p hello -k key", "SEND_OK")
	run("operator:12345678", "queryMsgByKey -t T -k key", "#Message ID")
}
