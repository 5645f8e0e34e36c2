package acl

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/account"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

var (
	enabled = []string{"authenticationEnabled=true", "authorizationEnabled=true",
		`initAuthenticationUser={"username":"root","password":"secret"}`}
	local = netip.MustParseAddrPort("10.1.2.3:4711")
)

// fixture is a table whose users all have the password "secret", unless a test changes it.
type fixture struct {
	*Table
	t       testing.TB
	log     *testutil.Log
	journal *statelogtest.Journal
}

func tryOpen(t testing.TB, fsys sysio.FS, dir string, settings ...string) (fixture, error) {
	t.Helper()
	cfg, _, err := config.Load(settings, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	f := fixture{t: t, log: new(testutil.Log), journal: new(statelogtest.Journal)}
	state := statelogtest.Master(t, f.journal)
	f.Table, err = Open(Options{Config: cfg, FS: fsys, Dir: dir, Log: state, Logger: f.log.Logger(),
		Now: func() message.Millis { return message.Millis(time.Now().UnixMilli()) }})
	if err != nil {
		return f, err
	}
	f.Start()
	t.Cleanup(f.Stop)
	if rejection := f.AddConfigured(); rejection != nil {
		t.Fatal(rejection)
	}
	err = state.Checkpoint()
	return f, err
}

func open(t testing.TB, fsys sysio.FS, dir string, settings ...string) fixture {
	t.Helper()
	f, err := tryOpen(t, fsys, dir, settings...)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func (f fixture) must(err *wire.Error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// checkpoint saves acl.json, as a broker does periodically.
func (f fixture) checkpoint() {
	f.t.Helper()
	if err := f.Table.log.Checkpoint(); err != nil {
		f.t.Fatal(err)
	}
}

// callOf returns a call of a user that needs one of the actions.
func (f fixture) callOf(user, actions string, source netip.AddrPort) (*Call, *wire.Error) {
	c, err := f.Rule("test", "test", actions+" body").begin(source, []byte(user), account.None,
		func(u *User) bool { return u.info.Password == "secret" })
	return &c, err
}

func (f fixture) as(user string) *Call {
	c, err := f.callOf(user, "Update", local)
	f.must(err)
	return c
}

// allows decides on a request like "Pub/Sub Topic:T".
func (f fixture) allows(user, request string) bool {
	actions, resource, _ := strings.Cut(request, " ")
	kindName, name, _ := strings.Cut(resource, ":")
	r := Resource{kind: kind(indexFold(kindNames, kindName)), name: []byte(name)}
	if r.kind == kindTopic {
		r = Topic(r.name)
	}
	c, err := f.callOf(user, actions, local)
	return err == nil && c.Authorize(r) == nil
}

// expect checks requests, of which those that start with "!" must be denied.
func (f fixture) expect(user string, requests ...string) {
	f.t.Helper()
	for _, request := range requests {
		if text, denied := strings.CutPrefix(request, "!"); f.allows(user, text) == denied {
			f.t.Errorf("%s: expected %s; policies %+v", user, request, f.find([]byte(user)).policies)
		}
	}
}

// aclOf parses entries like "Custom Allow Topic:T Pub,Sub 10.0.0.0/8".
func aclOf(user string, entries ...string) wire.ACLInfo {
	acl := wire.ACLInfo{Subject: "User:" + user}
	for _, text := range entries {
		w := strings.Fields(text)
		acl.Policies = append(acl.Policies, wire.PolicyInfo{PolicyType: w[0],
			Entries: []wire.PolicyEntryInfo{{Decision: w[1], Resource: w[2], Actions: strings.Split(w[3], ","), SourceIPs: w[4:]}}})
	}
	return acl
}

func (f fixture) add(user string, entries ...string) {
	f.t.Helper()
	f.must(f.PutUser(f.as("root"), wire.UserInfo{Username: user, Password: "secret"}, true))
	if len(entries) > 0 {
		f.must(f.PutACL(f.as("root"), aclOf(user, entries...)))
	}
}

func TestEveryRequestDeclaresItsNeed(t *testing.T) {
	for _, row := range wire.SupportedCodes() {
		rule, ok := parseNeed(row.Need)
		if !ok && row.ServedBy.IsBrokerOrNamesrv() {
			t.Errorf("%s needs %q; see wire.SupportedCode.Need", row.Name, row.Need)
		}
		switch row.Header.(type) {
		case nil, wire.SendMessageHeader, wire.PullMessageHeader: // no tags
			continue
		}
		for _, f := range rule.fields {
			found := false
			for field := range reflect.TypeOf(row.Header).Fields() {
				found = found || strings.HasPrefix(field.Tag.Get("wire")+",", f.name+",")
			}
			if !found {
				t.Errorf("%s has no header field %s", row.Name, f.name)
			}
		}
	}
	f := open(t, faultfs.New(), ".", enabled...)
	f.add("u", "Custom Allow * All")
	for _, need := range []string{"", "Pub", "Pub ", "Publish topic", "Pub/ topic", "quiet"} {
		if _, err := f.Rule("", "", need).Password("u", "secret", local, account.None); ValidNeed(need) || err == nil {
			t.Errorf("%q admits a Normal user", need)
		}
	}
}

func TestDecisions(t *testing.T) {
	f := open(t, faultfs.New(), ".", enabled...)
	for i, c := range []struct{ entries, requests string }{
		{"Custom Allow Topic:T Pub", "Pub Topic:T;!Sub Topic:T;Pub/Sub Topic:T;!Pub Topic:T2;!Sub Group:T;!Pub Topic:"},
		{"Custom Deny Topic:* All;Custom Allow Topic:T Pub", "Pub Topic:T;!Sub Topic:T;!Pub Topic:U"},
		{"Custom Allow Topic:a* All;Custom Deny Topic:ab* All;Custom Allow Topic:abc* Get", "Pub Topic:a;!Pub Topic:abc;Get Topic:abc"},
		{"Custom Deny * All;Custom Allow Group:* Sub", "Sub Group:G;!Sub Topic:G;!Get Cluster:c"},
		{"Custom Allow Topic:T All;Custom Deny Topic:T Pub", "Sub Topic:T;!Pub Topic:T"},
		{"Custom Allow Topic:T* All;Custom Deny Topic:T* Pub", "Sub Topic:T;!Pub Topic:T"},
		{"Default Deny Topic:T All;Custom Allow * Pub;Default Allow Topic:* Sub", "Pub Topic:T;!Sub Topic:T;Sub Topic:U"},
		{"Custom Allow Topic:A Pub 10.1.2.3;Custom Allow Topic:B Pub ::1 10.0.0.0/8;Custom Allow Topic:C Pub 10.1.2.4 ::/0",
			"Pub Topic:A;Pub Topic:B;!Pub Topic:C"},
		{"Custom Allow * All;Custom Deny Topic:A All 10.0.0.0/16;Custom Deny Topic:B All ::ffff:10.1.2.3", "Pub Topic:A;!Pub Topic:B"},
		{"Custom Allow Group:G Sub;Custom Allow Topic:* All",
			"Pub Topic:%RETRY%G;Sub Topic:%RETRY%G+T;!Sub Topic:%RETRY%H;!Delete Topic:%RETRY%G;Sub Topic:%DLQ%H"},
		{"custom allow topic:T pub", "Pub Topic:T;!Pub Topic:t"},
	} {
		f.add(fmt.Sprint(i), strings.Split(c.entries, ";")...)
		f.expect(fmt.Sprint(i), strings.Split(c.requests, ";")...)
	}
	f.expect("root", "Delete Topic:T")
}

func TestChanges(t *testing.T) {
	f := open(t, faultfs.New(), ".", enabled...)
	root := f.as("root")
	f.add("u", "Custom Allow Topic:A Pub", "Custom Allow Topic:B Pub", "Default Allow Topic:A Get")
	f.must(f.PutACL(root, aclOf("u", "Custom Allow topic:A Sub")))
	f.expect("u", "!Pub Topic:A", "Sub Topic:A", "Get Topic:A", "Pub Topic:B")
	got := fmt.Sprint(f.ACLs(wire.ListACLsRequestHeader{ResourceFilter: ":B"}))
	if got != "[{[{[{[Pub] Allow Topic:B []}] Custom}] User:u}]" {
		t.Error(got)
	}
	f.must(f.DeleteACL(wire.DeleteACLRequestHeader{Subject: "User:u", Resource: "Topic:A"}))
	f.must(f.PutUser(root, wire.UserInfo{Username: "u", UserStatus: "ENABLE"}, false))
	f.expect("u", "!Sub Topic:A", "Get Topic:A", "Pub Topic:B")

	before := fmt.Sprint(f.Export())
	for i, err := range []*wire.Error{
		f.PutUser(root, wire.UserInfo{Username: "u", Password: "p"}, true),
		f.PutUser(root, wire.UserInfo{Username: "new", Password: "p"}, false),
		f.PutUser(root, wire.UserInfo{Username: "new", Password: " "}, true),
		f.PutUser(root, wire.UserInfo{Username: "a\nb", Password: "p"}, true),
		f.PutUser(root, wire.UserInfo{Username: "u", UserStatus: "disabled"}, false),
		f.PutUser(f.as("u"), wire.UserInfo{Username: "new", Password: "p", UserType: "super"}, true),
		f.PutUser(f.as("u"), wire.UserInfo{Username: "u", UserType: "ſuper"}, false),
		f.PutUser(f.as("u"), wire.UserInfo{Username: "root", Password: "p"}, false),
		f.DeleteUser(f.as("u"), "root"),
		f.PutACL(root, aclOf("u")), f.PutACL(root, aclOf("new", "Custom Allow * All")),
		f.PutACL(root, aclOf("u", "Custom Deny Topic:A Pub,Write")), f.PutACL(root, aclOf("u", "Custom Deny A Pub")),
		f.PutACL(root, aclOf("u", "Custom Deny Topic:a*b Pub")), f.PutACL(root, aclOf("u", "Custom Allow * Pub 10.0.*.*")),
		f.PutACL(root, aclOf("u", "Other Allow * Pub")), f.PutACL(root, aclOf("u", "Custom Yes * Pub")),
		f.DeleteACL(wire.DeleteACLRequestHeader{Subject: "User:u", Resource: "Topik:A"}),
		f.DeleteACL(wire.DeleteACLRequestHeader{Subject: "u"}),
	} {
		if err == nil || fmt.Sprint(f.Export()) != before {
			t.Errorf("change %d: %v", i, err)
		}
	}
	f.must(f.DeleteUser(root, "u"))
	f.add("u")
	f.expect("u", "!Pub Topic:B")
}

func TestWhitelistsAndAuthenticationAlone(t *testing.T) {
	for settings, want := range map[string][2]bool{ // for an anonymous caller and a user without policies
		"authorizationEnabled=true":                                                          {false, false},
		"authorizationEnabled=false":                                                         {false, true},
		"authorizationEnabled=false authenticationWhitelist=1,test":                          {true, true},
		"authorizationEnabled=true authenticationWhitelist=test":                             {false, false},
		"authorizationEnabled=true authorizationWhitelist=test":                              {false, true},
		"authorizationEnabled=true authenticationWhitelist=test authorizationWhitelist=test": {true, true},
	} {
		f := open(t, faultfs.New(), ".", append(strings.Fields(settings), enabled[0], enabled[2])...)
		f.add("u")
		if got := [2]bool{f.allows("", "Pub Topic:T"), f.allows("u", "Pub Topic:T")}; got != want {
			t.Errorf("%s: %v", settings, got)
		}
	}
}

func TestStateFile(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "acl.json")
	if err := os.WriteFile(path+".tmp", nil, 0o644); err != nil {
		t.Fatal(err)
	}
	f := open(t, sysio.OS{}, dir, enabled...)
	f.add("u", "Custom Allow Topic:T Pub 10.0.0.0/8")
	f.checkpoint()
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v, %s", info, err, f.log)
	}
	again := open(t, sysio.OS{}, dir, append(enabled[:2:2], `initAuthenticationUser={"username":"root","password":"new"}`)...)
	if !reflect.DeepEqual(again.Export(), f.Export()) || again.log.Count("keeps its password") != 1 || again.log.Count("copyUser") != 0 {
		t.Errorf("%+v, %s", again.Export(), again.log)
	}
	good, _ := os.ReadFile(path)
	for _, text := range []string{"", "null", string(good[:len(good)/2]), string(good) + "}",
		strings.Replace(string(good), "sourceIps", "sourceIp", 1), strings.Replace(string(good), `"u"`, `"root"`, 1)} {
		_ = os.WriteFile(path, []byte(text), 0o600)
		if _, err := tryOpen(t, sysio.OS{}, dir, enabled...); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestReplace(t *testing.T) {
	master, disk := open(t, faultfs.New(), ".", enabled...), faultfs.New()
	master.add("u", "Custom Allow Topic:T Pub")
	slave := open(t, disk, "/", enabled...)
	slave.add("old", "Custom Allow * All")
	invalid := master.Export()
	invalid.Users[1].Password = "" // as listed for a Normal user
	if slave.Replace(invalid) == nil || !slave.allows("old", "Pub Topic:T") {
		t.Error("an invalid state was applied")
	}
	if err := slave.Replace(master.Export()); err != nil || slave.allows("old", "Pub Topic:T") {
		t.Error(err)
	}
	if err := slave.save(); err != nil {
		t.Fatal(err)
	}
	open(t, disk.PowerCut(rand.New(rand.NewPCG(1, 1))), "/", enabled...).expect("u", "Pub Topic:T")
}

// After a power cut at any point of a checkpoint, the file has the old or the new state, and the
// new state if the checkpoint had returned. A change that cannot be appended has no effect on the
// running broker.
func TestPowerCutsAndFailedWrites(t *testing.T) {
	random, disk := rand.New(rand.NewPCG(2, 2)), faultfs.New()
	f := open(t, disk, "/", enabled...)
	recovered := func(disk *faultfs.FS) string { return fmt.Sprint(open(t, disk, "/", enabled[:2]...).Export()) }
	for i := range 10 {
		var cuts []*faultfs.FS
		before := fmt.Sprint(f.Export())
		disk.Observe(func(faultfs.Event) { cuts = append(cuts, disk.Kill().PowerCut(random)) })
		f.add(fmt.Sprint("u", i))
		f.checkpoint()
		disk.Observe(nil)
		after := fmt.Sprint(f.Export())
		for _, cut := range cuts {
			if got := recovered(cut); got != before && got != after {
				t.Fatalf("during a change: %s", got)
			}
		}
		if got := recovered(disk.Kill().PowerCut(random)); got != after || len(cuts) == 0 {
			t.Fatalf("after a change: %s", got)
		}
	}
	f.journal.Fail(errors.New("disk full"), nil)
	if err := f.PutACL(f.as("root"), aclOf("u0", "Custom Allow * All")); err == nil || f.allows("u0", "Pub Topic:T") {
		t.Errorf("a failed append: %v", err)
	}
}

func FuzzState(f *testing.F) {
	f.Add(`{"users":[{"username":"u","password":"p"}],"acls":[{"subject":"User:u","policies":[{"entries":[` +
		`{"resource":"topic:a*","actions":["pub"],"sourceIps":["::1/8"],"decision":"allow"}]}]}]}`)
	f.Fuzz(func(t *testing.T, text string) {
		disk := faultfs.New()
		_ = sysio.AtomicWriteFile(disk, "/acl.json", []byte(text), false)
		if first, err := tryOpen(t, disk, "/", enabled...); err == nil {
			if again := open(t, disk, "/", enabled...); !reflect.DeepEqual(again.Export(), first.Export()) {
				t.Errorf("%+v was read back as %+v", first.Export(), again.Export())
			}
		}
	})
}
