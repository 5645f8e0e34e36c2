//go:build integration

package interop

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/bench"
	"peregrine/internal/exit"
)

// The commands user and acl, and the credentials of the others. It passes with Apache too.
func TestCommandLineManagesUsers(t *testing.T) {
	t.Parallel()
	const module = "org.apache.rocketmq.auth."
	broker := startBroker(t, settings{"users", map[string]string{
		"authenticationEnabled": "true", "authorizationEnabled": "true",
		"authenticationMetadataProvider": module + "authentication.provider.LocalAuthenticationMetadataProvider",
		"authorizationMetadataProvider":  module + "authorization.provider.LocalAuthorizationMetadataProvider",
		"initAuthenticationUser":         `{"username":"root","password":"root-word"}`,
	}}, true)
	as := func(user, password string) string {
		file := filepath.Join(t.TempDir(), "password")
		must(t, os.WriteFile(file, []byte(password+"\n"), 0o600))
		return " --tls-insecure --access-key " + user + " --secret-key-file " + file
	}
	root, shop := as("root", "root-word"), as("shop", "first-word")
	c := commandLine{T: t, namesrv: broker.NameServer(), stdin: "first-word\n"}
	c.fails("user list", "--access-key")
	c.fails("user list"+as("root", "wrong"), "--access-key")
	c.ok("user create shop" + root)
	c.fails("user create shop"+root, "exists already")
	c.is("user list"+root, "user,type,status", "root,Super,enable shop,Normal,enable")
	if out := c.ok("user list --json"+root) + c.ok("user get shop"+root); strings.Contains(out, "-word") {
		t.Error("a password was printed:", out)
	}
	c.ok("topic create orders -q 1" + root)
	c.becomes("topic describe orders"+root, "messages", "0")
	c.fails("produce orders x"+shop, "no permission")

	const entry = "user,policy,resource,decision,actions,sourceIps"
	c.is("acl get shop"+root, entry, "")
	c.ok("acl grant shop topic:ord* group:g -a pub,sub --source 127.0.0.0/8" + root)
	c.ok("acl grant shop topic:* --deny --default -a all" + root)
	const orders, others = "shop,Custom,Topic:ord*,Allow,[Pub Sub],[127.0.0.0/8]", "shop,Default,Topic:*,Deny,[All],<nil>"
	c.is("acl list"+root, entry, "shop,Custom,Group:g,Allow,[Pub Sub],[127.0.0.0/8] "+orders+" "+others)
	c.ok("produce orders x" + shop)
	c.fails("acl revoke shop group:misspelled -y"+root, "has no custom entry")
	c.fails("acl revoke shop group:g"+root, "--yes")
	c.ok("acl revoke shop group:g -y" + root)
	c.is("acl get shop"+root, entry, orders+" "+others)

	loads := []string{"send --encoding binary --duration 100ms --warmup 0s --addr " + broker.Addr()}
	if p, ok := broker.(*Peregrine); ok {
		loads = append(loads, "e2e --rate 0 --inflight 1 --duration 100ms --warmup 0s --addr "+p.Addr(),
			"grpc --duration 50ms --inflight 1 --addr "+p.GRPCAddr()+" --admin "+p.Addr())
	}
	for _, load := range loads {
		var out strings.Builder
		if exit.Run(bench.Command(), strings.Fields(load+root), &out, &out) != 0 {
			t.Errorf("bench %s: %s", load, &out)
		}
	}

	c.stdin = "second-word"
	c.ok("user update shop --password-file -" + root)
	c.fails("produce orders x"+shop, "--access-key")
	shop = as("shop", "second-word")
	c.ok("produce orders x" + shop)
	c.ok("user update shop --status disable" + root)
	c.is("user get shop"+root, "type,status", "Normal,disable")
	c.fails("produce orders x"+shop, "--access-key")
	c.ok("acl delete shop -y" + root)
	c.is("acl list"+root, entry, "")
	c.ok("user delete shop -y" + root)
	for _, line := range []string{"user get shop", "user delete shop -y", "acl get shop", "acl grant shop * -a all"} {
		c.fails(line+root, "there is no user")
	}
}
