package broker_test

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/storetest"
	"peregrine/store/tiered"
	"peregrine/wire"
)

// unpackKind returns a copy of a fixture and the settings for its file sizes.
func unpackKind(t *testing.T, name string, more ...string) (dir string, settings []string) {
	return testutil.Unpack(t, "testdata/kinds/"+name+".tar.gz", t.TempDir()), append([]string{"fileReservedTime=876000",
		"mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200", "maxIndexNum=1000"}, more...)
}

func editFile(t *testing.T, path string, edit func([]byte) []byte) {
	t.Helper()
	old, _ := os.ReadFile(path)
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, edit(old), 0o644)); err != nil {
		t.Fatal(err)
	}
}

// expectRejection checks that both a start and doctor reject a directory, and leave it as it is.
func expectRejection(t *testing.T, dir string, settings []string, texts ...string) {
	t.Helper()
	list := func() (all string) {
		_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
			b, _ := os.ReadFile(path)
			all += fmt.Sprintln(path, bodyHash(b))
			return nil
		})
		return all
	}
	cfg, _, err := config.Load(append([]string{"storePathRootDir=" + dir}, settings...), func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	before := list()
	st, err := store.Open(store.Options{Config: cfg})
	if !errors.Is(err, store.ErrRefused) {
		if err == nil {
			_ = st.Close(false)
		}
		t.Fatalf("not refused: %v", err)
	}
	for _, text := range texts {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("%q is missing from: %v", text, err)
		}
	}
	if predicted := store.Check(sysio.OS{}, cfg); fmt.Sprint(predicted) != err.Error() || list() != before {
		t.Errorf("the directory has changed, or Check says: %v", predicted)
	}
}

func TestCorruptDatabasesAreRefused(t *testing.T) {
	for _, c := range [][2]string{{"rocksdb", "config/topics/000028.sst"}, {"rocksdb", "consumequeue/000020.sst"},
		{"rocksdb", "config/consumerOffsets/MANIFEST-000015"}, {"rocksdb-tables", "config/rdb/000012.log"},
		{"rocksdb-tables", "config/acls/000009.sst"}} {
		dir, settings := unpackKind(t, c[0])
		editFile(t, filepath.Join(dir, c[1]), func(b []byte) []byte { b[20]++; return b })
		expectRejection(t, dir, settings, filepath.Dir(c[1]), filepath.Base(c[1]), "checksum")
	}
}

func TestOnlyCurrentTablesAreTakenOver(t *testing.T) {
	const exported = 1798187100628 // the version of the topics in the database
	for _, c := range []struct {
		name, storeType string
		timestamp       int64
		fromFile        bool
	}{
		{"newer file", "defaultRocksDB", exported + 1, true},
		{"older file, key removed", "default", exported - 1, false},
		{"exported, key kept", "defaultRocksDB", exported, false},
		{"exported, key removed", "default", exported, true},
	} {
		dir, settings := unpackKind(t, "rocksdb", "storeType="+c.storeType)
		text := fmt.Appendf(nil, `{"dataVersion":{"timestamp":%d},"topicConfigTable":{"InFile":{"perm":6}}}`, c.timestamp)
		editFile(t, dir+"/config/topics.json", func([]byte) []byte { return text })
		b := Start(t, InDir(dir), With(settings...))
		kept, _ := os.ReadFile(dir + "/taken-over/0001/config/topics.json")
		if (b.Parts().Topics.Find("InFile") != nil) != c.fromFile || (b.Parts().Topics.Find("KEmpty") == nil) != c.fromFile ||
			bytes.Equal(kept, text) == c.fromFile {
			t.Errorf("%s: the wrong tables are served or kept", c.name)
		}
		b.Shutdown()
	}
}

// Databases that reappear beside newer files change neither queues nor tables.
func TestStaleDatabasesAreMovedAway(t *testing.T) {
	dir, settings := unpackKind(t, "rocksdb")
	b := Start(t, InDir(dir), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("KGone", 1)
	c.MustSend(SendHeader("KGone", 0, ""), []byte("new"))
	b.Shutdown()
	if err := os.CopyFS(dir, os.DirFS(dir+"/taken-over/0001")); err != nil {
		t.Fatal(err)
	}
	b = Start(t, InDir(dir), With(settings...))
	if got := Dial(t, b.Addr, wire.EncodingJSON).Drain("KGone", 0, 0, 1); got[0] != "new" || b.Store.Recovery().FullScan {
		t.Errorf("got %q after %+v", got, b.Store.Recovery())
	}
	if _, err := os.Stat(dir + "/taken-over/0002/consumequeue/CURRENT"); err != nil {
		t.Error(err)
	}
}

func TestTakeoverDoesNotContinueAfterAnotherBroker(t *testing.T) {
	dir, settings := unpackKind(t, "rocksdb", "storeType=defaultRocksDB")
	editFile(t, dir+"/peregrine.takeover/intent.json", func([]byte) []byte {
		return []byte(`{"backup": "taken-over/0001", "away": ["config/topics", "consumequeue"]}`) // and another checkpoint
	})
	editFile(t, dir+"/taken-over/0001/config/topics/CURRENT", bytes.Clone)
	st, err := store.Open(store.Options{Config: loadConfig(t, dir, settings)})
	if err == nil {
		_ = st.Close(false)
	}
	if !errors.Is(err, store.ErrRefused) || !strings.Contains(err.Error(), "another broker has run") {
		t.Errorf("got %v", err)
	}
}

func TestUsersAreTakenOverOnce(t *testing.T) {
	dir, settings := unpackKind(t, "rocksdb-tables", "authenticationEnabled=true", "authorizationEnabled=true")
	b := Start(t, InDir(dir), With(settings...))
	state := b.Access().Export()
	expectJSON(t, "users", state.Users, []wire.UserInfo{
		{Username: "first", Password: "example-first", UserType: wire.UserNormal, UserStatus: wire.UserEnabled},
		{Username: "second", Password: "example-second", UserType: wire.UserNormal, UserStatus: wire.UserEnabled}})
	expectJSON(t, "policies", state.ACLs, []wire.ACLInfo{{Subject: "User:first", Policies: []wire.PolicyInfo{{PolicyType: "Custom",
		Entries: []wire.PolicyEntryInfo{{Actions: []string{"Pub", "Sub"}, Decision: "Allow", Resource: "Topic:KRocks"}}}}}})
	state.Users = state.Users[:1]
	err := b.Access().Replace(state)
	b.Shutdown()
	if err := errors.Join(err, os.Rename(dir+"/taken-over/0001/config/users", dir+"/config/users")); err != nil {
		t.Fatal(err)
	}
	b = Start(t, InDir(dir), With(settings...))
	if users := b.Access().Export().Users; len(users) != 1 || b.Log.Count("config/users is ignored") != 1 {
		t.Errorf("a revoked user is back, or there is no warning: %v", users)
	}
}

func TestPropertyCRCsOnEveryPath(t *testing.T) {
	dir, settings := unpackKind(t, "propcrc", "enabledAppendPropCRC=true", "forceVerifyPropCRC=true", "messageDelayLevel=1s 1s 1s",
		"enableLmq=true", "enableMultiDispatch=true")
	b := Start(t, InDir(dir), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	for _, properties := range []string{"DELAY\x011\x02", "TIMER_DELAY_MS\x0110\x02", "TRAN_MSG\x01true\x02PGROUP\x01p\x02",
		"__CRC32#\x011234567890\x02a\x01b", "INNER_MULTI_DISPATCH\x01%LMQ%a\x02"} {
		c.MustSend(SendHeader("KCrc", 0, properties), []byte("x"))
	}
	back := &wire.ConsumerSendMsgBackRequestHeader{Group: "G", DelayLevel: 1}
	if cmd := c.Call(wire.RequestConsumerSendMsgBack, back, nil); cmd.Code != 0 {
		t.Fatal(cmd.Remark)
	}
	c.Drain("KCrc", 0, 9, 4)
	c.Drain("%RETRY%G", 0, 0, 1)
	b.Shutdown()
	log, _ := os.ReadFile(dir + "/commitlog/00000000000000000000")
	all, rest := Records(t, log[:b.Store.Wrote()]), log
	for _, v := range all {
		if !v.HasPropertyCRC() || !v.CheckPropertyCRC(rest) || bytes.Count(v.Properties, []byte("__CRC32#")) != 1 {
			t.Errorf("%s at %d: %q", v.Topic, v.PhyOffset, v.Properties)
		}
		rest = rest[v.Size:]
	}

	// A changed flag is found by a reader, and by a full scan.
	editFile(t, dir+"/commitlog/00000000000000000000", func(b []byte) []byte { b[19]++; return b })
	for run := range 2 {
		b = Start(t, InDir(dir), With(settings...))
		got := Records(t, Dial(t, b.Addr, wire.EncodingJSON).Pull(PullHeader("KCrc", 0, 0, "*")).Body)
		if report := b.Store.Recovery(); len(got) > 0 && got[0].QueueOffset == 0 || report.CorruptCount != int64(run) {
			t.Errorf("run %d serves the record, or has not found it: %+v", run, report)
		}
		b.Shutdown()
		if err := os.Remove(dir + "/peregrine.state"); err != nil {
			t.Fatal(err)
		}
	}

	b = Start(t, InDir(dir), With(settings[:5]...))
	Dial(t, b.Addr, wire.EncodingJSON).MustSend(SendHeader("KCrc", 0, ""), []byte("x"))
	b.Shutdown()
	expectRejection(t, dir, settings, "has no property CRC", "forceVerifyPropCRC=false")
}

func TestMissingLogDirectoriesAreRefused(t *testing.T) {
	dir, settings := unpackKind(t, "multipath")
	for name, to := range map[string]string{"log-a/00000000000000000000": "first", "log-b/00000000000000262144": "last"} {
		if err := errors.Join(os.Mkdir(dir+"/"+to, 0o755), os.Rename(dir+"/"+name, dir+"/"+to+name[5:])); err != nil {
			t.Fatal(err)
		}
	}
	with := func(names string) []string {
		return append(settings, "storePathCommitLog="+dir+"/"+strings.ReplaceAll(names, " ", ","+dir+"/"))
	}
	expectRejection(t, dir, with("first log-a log-b last"), "00000000000000131072 is missing", "not mounted")
	expectRejection(t, dir, with("first log-a log-b log-c"), "00000000000000262144 is missing", "not mounted")
	expectRejection(t, dir, with("log-c"), "00000000000000196608 is missing", "not among")
	b := Start(t, InDir(dir), With(with("first log-a log-b log-c last spare")...))
	otherRoot := t.TempDir()
	editFile(t, otherRoot+"/lock", bytes.Clone)
	other, _, _ := config.Load([]string{"storePathRootDir=" + otherRoot, "storePathCommitLog=" + dir + "/spare", settings[1]},
		func(string) string { return "" }, os.ReadFile)
	if _, err := store.Open(store.Options{Config: other}); !errors.Is(err, store.ErrLocked) {
		t.Errorf("another broker on one of the directories: %v", err)
	}
	b.Shutdown()
	expectRejection(t, dir, with("log-a log-b log-c last"), "00000000000000000000 is missing", "not mounted")
	expectRejection(t, dir, with("log-c"), "00000000000000196608 is missing")
}

// A slave copies DLedger's entries as they are, builds its queues and index from them, and can take
// over.
func TestSlaveOfADLedgerLog(t *testing.T) {
	_, settings := unpackKind(t, "dledger", "haTransferBatchSize=100")
	disk := storetest.InMemory(t, "testdata/kinds/dledger.tar.gz", "/data")
	disk.AllowMoves()
	master, slave := Start(t, AsReplica(), OnDisk(disk), With(settings...)), Start(t, AsReplica(), With(settings...))
	master.Promote(1, 1)
	slave.CatchUp(2, master, 1, 1)
	testutil.Eventually(t, "the SyncStateSet", func() bool { return master.Replication().Master.InSync == 2 })
	master.Admin.MustSend(SendHeader("KRaft", 0, ""), []byte("next"))
	awaitSync(slave)
	want := master.Admin.Drain("KRaft", 0, 0, 121)
	master.Shutdown()
	slave.Promote(2, 2)
	awaitIndex(slave)
	if got := slave.Admin.Drain("KRaft", 0, 0, 121); !slices.Equal(got, want) || slave.Store.OldestStoreTime() <= 0 {
		t.Errorf("the slave has other messages, or none at %d", slave.Store.OldestStoreTime())
	}
	if _, bodies := queryKey(slave.Admin, "KRaft", "k150", false); len(bodies) != 1 {
		t.Errorf("%d messages have the key", len(bodies))
	}
}

// The log begins in commitlog/, continues with DLedger's files on another disk, and expires.
func TestDLedgerFilesExpire(t *testing.T) {
	dir, settings := unpackKind(t, "dledger", "deleteCommitLogFilesInterval=0")
	data := t.TempDir() + "/data"
	if err := errors.Join(os.Rename(dir+"/dledger-n0/data", data), os.Mkdir(dir+"/commitlog", 0o755), os.RemoveAll(dir+"/consumequeue"),
		os.Rename(data+"/00000000000000000000", dir+"/commitlog/00000000000000000000"),
		os.WriteFile(data+"/00000000000000196608", make([]byte, 65536), 0o644)); err != nil {
		t.Fatal(err)
	}
	b := Start(t, InDir(dir), With(settings[1:]...), With("fileReservedTime=0", "storePathDLedgerCommitLog="+data,
		"cleanFileForciblyEnable=true"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.Drain("KRaft", 1, 0, 123)
	for range 3 {
		c.MustSend(SendHeader("KRaft", 0, ""), make([]byte, 40000))
	}
	testutil.Eventually(t, "the expiry", func() bool { b.Store.DeleteExpiredLog(); return b.Store.MinPhy() >= 196608 })
	if left, _ := filepath.Glob(data + "/*"); len(left) != 1 || !b.Shutdown() {
		t.Errorf("left: %v", left)
	}
	if kept, _ := filepath.Glob(data + "/taken-over/*"); len(kept) != 2 || len(verifyStore(t, dir, 200, 1000)) > 0 {
		t.Errorf("kept %v; faults: %q", kept, verifyStore(t, dir, 200, 1000))
	}
}

func TestDLedgerLogIsRestoredFromTheTier(t *testing.T) {
	dir, settings := unpackKind(t, "dledger", "peregrine.tier="+t.TempDir(), "enableLmq=true", "enableMultiDispatch=true",
		"flushIntervalCommitLog=5", "flushCommitLogLeastPages=0")
	b := Start(t, InDir(dir), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("KRaft", 0, "INNER_MULTI_DISPATCH\x01%LMQ%a\x02"), []byte("next"))
	want := c.Drain("KRaft", 0, 0, 121)
	syncTier(b)
	b.Shutdown()
	cfg := *b.Config
	cfg.StorePathRootDir = t.TempDir()
	cfg.StorePathCommitLog = cfg.StorePathRootDir + "/log-a," + cfg.StorePathRootDir + "/log-b"
	if _, err := tiered.Restore(t.Context(), tiered.Offline{FS: sysio.OS{}, Config: &cfg}); err != nil {
		t.Fatal(err)
	}
	b = Start(t, InDir(cfg.StorePathRootDir), With(settings...), With("storePathCommitLog="+cfg.StorePathCommitLog))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	testutil.Eventually(t, "the light queue", func() bool { return len(Records(t, c.Pull(PullHeader("%LMQ%a", 0, 0, "*")).Body)) == 1 })
	got := c.Drain("KRaft", 0, 0, 121)
	if report := b.Store.Recovery(); !slices.Equal(got, want) || report.CorruptCount > 0 || report.Checked != 245 {
		t.Errorf("%d messages after %+v", len(got), report)
	}
}
