package acl

import (
	"bytes"
	"log/slog"
	"os"
	"reflect"
	"testing"

	"peregrine/broker/state/statelog"
	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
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
