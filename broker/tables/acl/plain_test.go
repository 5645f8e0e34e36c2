package acl

import (
	"net/netip"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

const plainPath = "/home/conf/plain_acl.yml"

const plainSample = `
globalWhiteRemoteAddresses:
  - 192.168.0.*
accounts:
  - accessKey: app
    secretKey: secret
    whiteRemoteAddress:
    admin: false
    defaultTopicPerm: PUB|SUB
    defaultGroupPerm: DENY
    topicPerms:
      - read=SUB
      - closed = DENY
    groupPerms:
      - G=SUB
  - accessKey: admin
    secretKey: secret
    admin: true
  - accessKey: limited
    secretKey: secret
    admin: true
    topicPerms: [T=PUB]
  - accessKey: number
    secretKey: 012345678
    whiteRemoteAddress: 172.16.1-5.*
dataVersion:
  - counter: 1
    timestamp: 1
`

var (
	plainEnabled = []string{"aclEnable=true", "rocketmqHome=/home"}
	migrating    = append([]string{"migrateAuthFromV1Enabled=true", "rocketmqHome=/home"}, enabled...)
)

func write(t testing.TB, disk *faultfs.FS, path, text string) *faultfs.FS {
	t.Helper()
	_ = disk.MkdirAll(filepath.Dir(path), 0o700)
	if err := sysio.AtomicWriteFile(disk, path, []byte(text), false); err != nil {
		t.Fatal(err)
	}
	return disk
}

var appRequests = []string{"Pub Topic:T", "Sub Topic:T", "Sub Topic:read", "!Pub Topic:read", "!Pub Topic:closed", "!Sub Topic:closed",
	"Sub Group:G", "Pub Topic:%RETRY%G", "!Sub Group:H", "!Create Topic:T", "!Get Cluster:DefaultCluster"}

func TestWeakAccountsGetOneWarning(t *testing.T) {
	const accounts = "accounts: [{accessKey: weak, secretKey: 12345678}, {accessKey: changed, secretKey: u7Hq0xLm3RtZ9wKd}]"
	migrated := open(t, write(t, faultfs.New(), plainPath, accounts), "/home", migrating...)
	if migrated.log.Count("user=weak") != 1 || migrated.log.Count("user=changed") != 0 {
		t.Errorf("after a migration:\n%s", migrated.log)
	}
	synctest.Test(t, func(t *testing.T) {
		disk := write(t, faultfs.New(), plainPath, accounts)
		f := open(t, disk, "/home", plainEnabled...)
		write(t, disk, plainPath, strings.Replace(accounts, "u7Hq0xLm3", "", 1))
		time.Sleep(3 * plainPollInterval)
		if f.log.Count("weak password") != 2 || f.log.Count("user=changed") != 1 {
			t.Errorf("after a reload:\n%s", f.log)
		}
	})
}

func TestPlainACL(t *testing.T) {
	disk := write(t, faultfs.New(), plainPath, plainSample)
	write(t, disk, "/home/conf/acl/more/x.yaml", "accounts: [{accessKey: more, secretKey: secret}, {accessKey: app, secretKey: other}]")
	f := open(t, disk, "/home", plainEnabled...)
	f.expect("app", appRequests...)
	f.expect("admin", "Pub Topic:T", "Update Cluster:DefaultCluster")
	f.expect("limited", "Pub Topic:T", "!Sub Topic:T", "!Pub Topic:U", "Delete Topic:T", "Update Cluster:DefaultCluster")
	f.expect("more", "!Pub Topic:T", "Pub Topic:RMQ_SYS_TRACE_TOPIC", "!Sub Topic:RMQ_SYS_TRACE_TOPIC")
	if known, _ := f.Rule("", "", "user").Password("number", "012345678", local, account.None); !known || f.Manages() {
		t.Error("a number is not read as text, or there is a state file")
	}
	for caller, want := range map[string]bool{" 192.168.0.9": true, " 192.168.1.9": false, "number 172.16.5.1": true,
		"number 172.16.6.1": false, " 172.16.5.1": false} {
		user, addr, _ := strings.Cut(caller, " ")
		source := netip.AddrPortFrom(netip.MustParseAddr(addr), 1)
		c, err := f.callOf(user, "Pub", source)
		if (err == nil && c.AuthorizeNames(nil, "T") == nil && recheck(c, "G", "T") == nil) != want {
			t.Errorf("%q without a signature: %v", caller, err)
		}
	}
}

func TestPlainACLIsReloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := write(t, faultfs.New(), plainPath, plainSample)
		f := open(t, disk, "/home", plainEnabled...)
		held, _ := f.callOf("app", "Sub", local)
		write(t, disk, plainPath, "accounts: [{")
		time.Sleep(time.Minute)
		_ = disk.Remove(plainPath)
		time.Sleep(time.Minute)
		f.expect("app", appRequests...)
		f.must(recheck(held, "G", "read"))
		write(t, disk, plainPath, strings.Replace(plainSample, "read=SUB", "read=PUB", 1))
		time.Sleep(3 * plainPollInterval)
		f.expect("app", "Pub Topic:read")
		if recheck(held, "G", "read") == nil || f.Stats().ReloadsFailed != 2 || f.log.Count("stay in force") != 2 {
			t.Errorf("%+v, %s", f.Stats(), f.log)
		}
	})
}

func TestInvalidPlainACLStopsTheStart(t *testing.T) {
	if _, err := tryOpen(t, faultfs.New(), "/", plainEnabled...); err == nil || !strings.Contains(err.Error(), plainPath) {
		t.Errorf("without a file: %v", err)
	}
	for _, change := range [][2]string{{"read=SUB", "read"}, {"read=SUB", "re*=DENY"},
		{"topicPerms:", "topicPerm:"}, {"admin: false", "admin: secret"}, {"secretKey: secret", "secretKey:"},
		{"secretKey: secret", "secretKey: *secret"}, {"secretKey: secret", "secretKey:secret"},
		{"accounts:", "---\naccounts:"}, {"accounts:", "# \xd5\xcb\xba\xc5\naccounts:"}} {
		for _, settings := range [][]string{plainEnabled, migrating} {
			disk := write(t, faultfs.New(), plainPath, strings.Replace(plainSample, change[0], change[1], 1))
			_, err := tryOpen(t, disk, "/home", settings...)
			if err == nil || !strings.Contains(err.Error(), plainPath) || strings.Contains(err.Error(), "secret") {
				t.Errorf("%q: %v", change[1], err)
			}
		}
	}
}

func TestEntriesThatGrantNothingInApacheAreSetAside(t *testing.T) {
	const text = `globalWhiteRemoteAddresses: [host]
accounts:
- {accessKey: app, secretKey: secret, whiteRemoteAddress: "10.1.6.*;10.2.*.*", defaultTopicPerm: SUB, defaultGroupPerm: sub,
   topicPerms: [typo=SUBB, "t*=PUB", T=PUB]}
`
	f := open(t, write(t, faultfs.New(), plainPath, text), "/home", plainEnabled...)
	f.expect("app", "Pub Topic:T", "Sub Topic:U", "!Sub Topic:typo", "!Pub Topic:t1", "!Sub Group:G")
	if f.log.Count("account=app") != 4 || f.log.Count("ignoring an address white list") != 2 {
		t.Errorf("log: %s", f.log)
	}
	if f.plain.Load().users["app"].white != nil || f.plain.Load().white != nil {
		t.Error("some address needs no signature")
	}
}

func TestMigration(t *testing.T) {
	disk := write(t, faultfs.New(), plainPath, plainSample)
	f := open(t, disk, "/home", migrating...)
	f.expect("app", appRequests...)
	f.expect("limited", "Pub Topic:U")
	if _, err := f.callOf("", "Pub", netip.MustParseAddrPort("192.168.0.9:1")); err == nil || f.log.Count("not migrated") != 1 {
		t.Errorf("the white list: %v, %s", err, f.log)
	}
	f.must(f.DeleteACL(wire.DeleteACLRequestHeader{Subject: "User:app", Resource: "Group:G"}))
	f.checkpoint()
	for _, settings := range [][]string{migrating, enabled} {
		open(t, disk, "/home", settings...).expect("app", "Pub Topic:T", "!Pub Topic:read", "!Sub Group:G")
	}
}

func TestAddressPatterns(t *testing.T) {
	for pattern, addrs := range map[string]string{
		"*":                  "1.2.3.4 ::1",
		"10.0.0.1, 10.0.0.3": "10.0.0.1 !10.0.0.2 ::ffff:10.0.0.3",
		"10.0.0.{1,3}":       "10.0.0.1 !10.0.0.2 10.0.0.3",
		"10.0.0.1-9":         "!10.0.0.0 10.0.0.9 !10.0.0.10",
		"10.1.*.*":           "10.1.255.255 !10.2.0.0 !::1",
		"1050::5:600:1-f:*":  "1050::5:600:f:1 !1050::5:600:10:1 !10.0.0.1",
		"":                   "!10.0.0.1",
	} {
		list, err := parseAddresses(pattern)
		for addr := range strings.FieldsSeq(addrs) {
			if text, outside := strings.CutPrefix(addr, "!"); err != nil || list.contains(netip.MustParseAddr(text)) == outside {
				t.Errorf("%s, %s: %v", pattern, addr, err)
			}
		}
	}
	for _, pattern := range []string{"10.*", "10.*.0.1", "10.0.0.9-1", "10.0.0.0/8", "host", "10.0.0.{1", "10.1-2.1-2.*"} {
		if _, err := parseAddresses(pattern); err == nil {
			t.Errorf("%s is accepted", pattern)
		}
	}
}

func FuzzPlainACL(f *testing.F) {
	f.Add(plainSample)
	f.Fuzz(func(t *testing.T, text string) {
		disk := write(t, faultfs.New(), plainPath, text)
		_, _ = tryOpen(t, disk, "/home", plainEnabled...)
		if _, err := tryOpen(t, disk, "/home", migrating...); err == nil {
			open(t, disk, "/home", enabled...)
		}
	})
}

// recheck authorizes a call again, as a front end does for a pop that has waited.
func recheck(c *Call, group, topic string) *wire.Error {
	resumed, err := c.Resume(c.source)
	if err != nil {
		return err
	}
	return resumed.AuthorizeNames(&group, topic)
}
