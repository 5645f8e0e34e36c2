package acl

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"math"
	"os"
	"reflect"
	"runtime"
	"testing"

	"peregrine/broker/state/statelog"
	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// follow opens a slave on disk, and applies the records of a master.
func follow(t *testing.T, master fixture, disk sysio.FS, settings ...string) (*Table, *statelog.Log) {
	t.Helper()
	cfg, _, err := config.Load(settings, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	state := statelogtest.Slave(t, new(statelogtest.Journal))
	slave, err := Open(Options{Config: cfg, FS: disk, Dir: "/", Log: state, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	state.Attach(master.journal)
	if err := state.Recover(); err != nil {
		t.Fatal(err)
	}
	return slave, state
}

func TestPasswordsAreSealedInTheLog(t *testing.T) {
	disk := faultfs.New()
	master := open(t, disk, "/", enabled...)
	withKey, withOtherKey := disk.Kill(), faultfs.New()
	open(t, withOtherKey, "/", enabled...)
	master.add("u", "Custom Allow Topic:T Pub")
	master.add("gone")
	if err := master.DeleteUser(master.as("root"), "gone"); err != nil {
		t.Fatal(err)
	}
	for _, r := range master.journal.All() {
		if bytes.Contains(r.Body, []byte("secret")) {
			t.Fatalf("a record has the password: %q", r.Body)
		}
	}

	slave, _ := follow(t, master, withKey, enabled...)
	if !reflect.DeepEqual(slave.Export(), master.Export()) {
		t.Errorf("the slave has %+v", slave.Export())
	}

	// Deletions need no key, and a password that cannot be read admits no client.
	slave, _ = follow(t, master, withOtherKey, enabled...)
	if u := slave.find([]byte("u")); u == nil || u.info.Password == "secret" || slave.find([]byte("gone")) != nil {
		t.Errorf("the slave with another key has %+v", slave.Export())
	}
}

// Only acl.json has the key that seals a password in the log, and a broker serves before its first
// regular checkpoint has written that file.
func TestAPasswordSurvivesAKillBeforeTheFirstCheckpoint(t *testing.T) {
	disk := faultfs.New()
	master := fixture{t: t, journal: new(statelogtest.Journal)}
	var state *statelog.Log
	master.Table, state = follow(t, master, disk, enabled...)
	if err := state.Lead(); err != nil {
		t.Fatal(err)
	}
	master.must(master.AddConfigured())
	master.add("u")
	restarted, _ := follow(t, master, disk.Kill(), enabled...)
	password, _ := restarted.Password("u")
	testutil.Equal(t, "the password after the restart", password, "secret")
}

func TestAnElectionDoesNotBringBackAConfiguredUser(t *testing.T) {
	settings := append([]string{"enableControllerMode=true", "controllerAddr=127.0.0.1:1"}, enabled...)
	disk := faultfs.New()
	master := open(t, disk, "/", settings...)
	slaveDisk := disk.Kill()
	admin := wire.UserInfo{Username: "admin", Password: "secret", UserType: wire.UserSuper}
	if err := master.PutUser(master.as("root"), admin, true); err != nil {
		t.Fatal(err)
	}
	if err := master.DeleteUser(master.as("admin"), "root"); err != nil {
		t.Fatal(err)
	}
	_, state := follow(t, master, slaveDisk, settings...)
	if err := state.Checkpoint(); err != nil {
		t.Fatal(err)
	}
	if elected := open(t, slaveDisk, "/", settings...); elected.find([]byte("root")) != nil {
		t.Error("the deleted user is back")
	}
	if alone := open(t, slaveDisk, "/", enabled...); alone.find([]byte("root")) == nil {
		t.Error("a restart without a controller must add the user of broker.conf")
	}
}

func TestUsersAreRestoredFromTheSealedCopy(t *testing.T) {
	settings := append([]string{"peregrine.tier=/tier"}, enabled...)
	disk := faultfs.New()
	before := open(t, disk, "/", settings...)
	before.add("u", "Custom Allow Topic:T Pub")
	before.checkpoint()
	sealed, err := sysio.ReadFile(disk, "/"+TierFile)
	if err != nil || bytes.Contains(sealed, []byte("secret")) {
		t.Fatalf("%q, %v", sealed, err)
	}
	if err := disk.Remove("/acl.json"); err != nil {
		t.Fatal(err)
	}

	other := append(settings[:len(settings):len(settings)], `initAuthenticationUser={"username":"root","password":"other"}`)
	if _, err := tryOpen(t, disk, "/", other...); err == nil {
		t.Error("another password has opened the copy")
	}
	after := open(t, disk, "/", settings...)
	if !reflect.DeepEqual(after.Export(), before.Export()) || !bytes.Equal(after.key, before.key) {
		t.Errorf("restored %+v", after.Export())
	}
}

// allocatedBy returns the bytes that f allocates.
func allocatedBy(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func TestAChangeCopiesNoOtherUser(t *testing.T) {
	const users = 2000
	f := open(t, faultfs.New(), "/", enabled...)
	for i := range users {
		f.add(fmt.Sprint("u", i))
	}
	// The cheapest of some changes counts, because one of them may make a map or the journal grow.
	cheapest := uint64(math.MaxUint64)
	for i := range 5 {
		cheapest = min(cheapest, allocatedBy(func() { f.add(fmt.Sprint("new", i), "Custom Allow Topic:T Pub") }))
	}
	if pointersBytes := uint64(users * 24); cheapest >= pointersBytes {
		t.Errorf("a new user allocates %d bytes; a copy of the table alone would take %d", cheapest, pointersBytes)
	}
}

func TestTheSizeOfTheFileIsCountedAndLimited(t *testing.T) {
	disk := faultfs.New()
	f := open(t, disk, "/", enabled...)
	for i := range 20 {
		f.add(fmt.Sprint("u", i), "Custom Allow Topic:T Pub")
	}
	f.must(f.DeleteUser(f.as("root"), "u0"))
	f.must(f.DeleteACL(wire.DeleteACLRequestHeader{Subject: "User:u1"}))
	text, _ := json.MarshalIndent(f.Export(), "", "\t")
	if difference := f.usersBytes - len(text); max(difference, -difference) > len(text)/100 {
		t.Errorf("%d bytes are counted for a text of %d", f.usersBytes, len(text))
	}
	f.checkpoint()
	testutil.Equal(t, "the bytes after a restart", open(t, disk, "/", enabled...).usersBytes, f.usersBytes)

	f.usersBytes = stateBytesMax
	if f.PutACL(f.as("root"), aclOf("u1", "Custom Allow * All")) == nil {
		t.Error("a full table has grown")
	}
	f.must(f.DeleteUser(f.as("root"), "u2"))
}

func FuzzEntry(f *testing.F) {
	table := open(f, faultfs.New(), "/", enabled...)
	table.add("u", "Custom Allow Topic:T Pub")
	f.Add([]byte(`{"type":"Normal","status":"enable","password":"AAAA","policies":[{"entries":[{"resource":"*"}]}]}`))
	f.Fuzz(func(t *testing.T, value []byte) {
		_ = table.apply([]statelog.Entry{{Key: "u", Value: value}}, 0)
		if u := table.find([]byte("u")); u != nil && u.info.Password == "secret" {
			t.Error("the user has kept its password")
		}
	})
}

// BenchmarkChangeOfOneRule grants and revokes a rule among many. A record has all rules of its
// user, so the cost grows with those rules. It should not grow with the rules of other users.
func BenchmarkChangeOfOneRule(b *testing.B) {
	for _, shape := range []struct{ users, rules int }{{1, 1000}, {1, 10_000}, {100, 10}, {1000, 10}} {
		f := open(b, faultfs.New(), "/", enabled...)
		var rules []string
		for i := range shape.rules {
			rules = append(rules, fmt.Sprintf("Custom Allow Topic:orders-%d Pub,Sub", i))
		}
		for i := range shape.users {
			f.add(fmt.Sprint("u", i), rules...)
		}
		grant := func() { f.must(f.PutACL(f.as("root"), aclOf("u0", "Custom Allow Topic:New Pub"))) }
		revoke := func() { f.must(f.DeleteACL(wire.DeleteACLRequestHeader{Subject: "User:u0", Resource: "Topic:New"})) }
		measure := func(what string, prepare, change func()) {
			b.Run(fmt.Sprintf("%s among %d users with %d rules", what, shape.users, shape.rules), func(b *testing.B) {
				for b.Loop() {
					b.StopTimer()
					prepare()
					b.StartTimer()
					change()
				}
			})
		}
		measure("grant", revoke, grant)
		measure("revoke", grant, revoke)
	}
}
