package broker_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/backup"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
	"peregrine/wire/client"
)

const backupDir = "/backups"

// source is a broker as a backup sees it. before, if set, runs before each request, and its error
// takes the place of the response.
type source struct {
	name   string
	pool   *client.Pool
	addr   string
	mu     sync.Mutex // held during before
	before func(code wire.RequestCode) error
}

func sourceOf(t *testing.T, name string, b *Broker, credentials ...string) *source {
	o := client.PoolOptions{Timeout: WaitMax, NoRedial: true}
	o.Security.Network = testutil.NetworkOf(t)
	if len(credentials) > 0 {
		o.Security.Credentials = wire.Credentials{AccessKey: credentials[0], SecretKey: credentials[1]}
	}
	s := &source{name: name, pool: client.NewPool(o), addr: b.Addr}
	t.Cleanup(s.pool.Close)
	return s
}

func (s *source) String() string { return s.name }

func (s *source) call(ctx context.Context, code wire.RequestCode, header, result any) ([]byte, error) {
	if s.before != nil {
		s.mu.Lock()
		err := s.before(code)
		s.mu.Unlock()
		if err != nil {
			return nil, err
		}
	}
	conn, err := s.pool.Get(ctx, s.addr)
	if err != nil {
		return nil, err
	}
	response, err := conn.Call(ctx, code, header, nil)
	if err != nil {
		return nil, err
	}
	return response.Body, wire.DecodeHeader(response, result)
}

func (s *source) ReadLog(ctx context.Context, offset int64, n int) (backup.Extent, []byte, error) {
	var h wire.ReadLogResponseHeader
	data, err := s.call(ctx, wire.RequestReadLog, wire.ReadLogRequestHeader{Offset: offset, MaxBytes: int32(n)}, &h)
	return backup.Extent(h), data, err
}

func (s *source) ReadSnapshot(ctx context.Context, baseTime, sequence int64) ([]byte, bool, error) {
	var h wire.GetSnapshotResponseHeader
	data, err := s.call(ctx, wire.RequestGetBackupSnapshot, wire.GetSnapshotRequestHeader{Sequence: sequence, BaseTime: baseTime}, &h)
	return data, h.Last, err
}

// once makes do run before the first request with a code, after skip such requests.
func (s *source) once(code wire.RequestCode, skip int, do func()) *source {
	s.before = func(got wire.RequestCode) error {
		if got == code {
			if skip--; skip == -1 {
				do()
			}
		}
		return nil
	}
	return s
}

func trySave(t *testing.T, target sysio.FS, master *source, slaves ...backup.Replica) (r backup.Result, warnings string, err error) {
	r, err = backup.Save(t.Context(), backup.Options{FS: target, Dir: backupDir, Broker: "test", Master: master, Slaves: slaves,
		Wait: 2 * time.Second, Keep: 7 * 24 * time.Hour, Progress: func(int64, int64) {},
		Warn: func(err error) { warnings += err.Error() + "\n" }})
	return r, warnings, err
}

func save(t *testing.T, target sysio.FS, master *source, slaves ...backup.Replica) backup.Result {
	t.Helper()
	result, warnings, err := trySave(t, target, master, slaves...)
	if err != nil || warnings != "" {
		t.Fatalf("the backup has ended with %v, and warned %q", err, warnings)
	}
	return result
}

func saveAfterALoss(t *testing.T, target sysio.FS, b *Broker) {
	t.Helper()
	_, warnings, err := trySave(t, target, sourceOf(t, "master", b))
	testutil.Must(t, err)
	testutil.Contains(t, "the warnings", warnings, "does not continue its backup")
}

// restoreOptions are for restoring the backup on a disk into the store directory of the same disk.
func restoreOptions(disk *faultfs.FS, like *Broker) backup.RestoreOptions {
	return backup.RestoreOptions{FS: disk, Config: like.Config, From: filepath.Join(backupDir, "test"), Progress: func(int64, int64) {},
		Warn: func(error) {}, DeletionsIn: topics.DeletionsIn}
}

func tryRestore(t *testing.T, disk *faultfs.FS, like *Broker) error {
	_, err := backup.Restore(t.Context(), restoreOptions(disk, like))
	return err
}

// restored starts a broker from what a power cut would leave of the backup and of the restore.
func restored(t *testing.T, target *faultfs.FS, like *Broker, options ...Option) *Broker {
	t.Helper()
	disk := target.PowerCut(nil)
	if err := tryRestore(t, disk, like); err != nil {
		t.Fatal(err)
	}
	return Start(t, append(options, OnDisk(disk.PowerCut(nil)))...)
}

// filesOf returns the contents of the files below dir, except for the locks.
func filesOf(disk sysio.FS, dir string) map[string]string {
	files := map[string]string{}
	entries, _ := disk.ReadDir(dir)
	for _, e := range entries {
		path := filepath.Join(dir, e.Name)
		if e.Dir {
			maps.Copy(files, filesOf(disk, path))
		} else if e.Name != "lock" {
			content, _ := sysio.ReadFile(disk, path)
			files[path] = string(content)
		}
	}
	return files
}

// bytesOf returns the size of the files of the backup whose names have a prefix.
func bytesOf(disk sysio.FS, prefix string) (bytes int64) {
	for path, content := range filesOf(disk, backupDir) {
		if strings.HasPrefix(filepath.Base(path), prefix) {
			bytes += int64(len(content))
		}
	}
	return bytes
}

func expectError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got the error %v, want %q", err, text)
	}
}

var smallLog = []string{"mappedFileSizeCommitLog=65536"}

// sendLarge sends n messages to T that each take a third of a log file, and whose bodies begin with
// text.
func sendLarge(b *Broker, text string, n int) {
	c := b.Connect()
	for range n {
		c.MustSend(SendHeader("T", 0, ""), append([]byte(text), make([]byte, 20_000)...))
	}
}

// expectLarge compares the beginnings of all messages of T.
func expectLarge(t *testing.T, b *Broker, want string) {
	t.Helper()
	got := ""
	for _, body := range b.Connect().Drain("T", 0, 0, int(b.Store.Queue("T", 0).Next())) {
		got += strings.TrimRight(body, "\x00")
	}
	if got != want {
		t.Fatalf("T has %q, want %q", got, want)
	}
}

// Retention has deleted every record from which the restored broker could learn this state.
func TestBackupHasWhatHasLeftTheLog(t *testing.T) {
	t.Parallel()
	settings := With(slices.Concat(Expiring, LightSettings)...)
	master, slave := Start(t, AsReplica(), settings).Pair()
	master.Admin.CreateTopic("Gone", 1)
	master.Admin.ExpectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g","retryMaxTimes":3}`)
	for i := range 5 {
		master.Admin.SendLight("old", "%LMQ%a")
		master.Admin.SendTimer("T", fmt.Sprint(i), message.PropertyTimerDelayMs, 3_600_000)
	}
	master.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 5)
	for _, b := range []*Broker{master, slave} {
		b.Expire(t, master.Admin)
	}
	master.Admin.Put("Gone", "k=deleted")
	master.Admin.DeleteTopic("Gone")
	master.Admin.CreateTopic("Gone", 1)
	master.Admin.MustSend(SendHeader("Other", 0, ToLight("%LMQ%b")), []byte("kept"))
	testutil.Eventually(t, "the slave's offset", func() bool {
		offset, _ := slave.Parts().Offsets.Query([]byte("g"), []byte("T"), 0)
		return offset == 5
	})

	for name, slaves := range map[string][]backup.Replica{"master": nil, "slave": {sourceOf(t, "slave", slave)}} {
		target := faultfs.New()
		// The slave's retention may be ahead of the master's, which is a reason to pass it over.
		testutil.Eventually(t, "a backup from the "+name, func() bool {
			master.Store.DeleteExpiredLog()
			result, _, err := trySave(t, target, sourceOf(t, "master", master), slaves...)
			return err == nil && result.Source.String() == name
		})
		lone, member := restored(t, target, master, settings), restored(t, target, master, settings, AsReplica())
		member.Restart(member.Disk.(*faultfs.FS).PowerCut(nil))
		member.Promote(1, 1)
		lone.Admin = lone.Connect()
		for _, b := range []*Broker{lone, member} {
			b.Admin.SendLight("new", "%LMQ%a")
			b.ExpectLight(t, b.Admin, "%LMQ%a", 5, "code 0 next 6 new")
			b.ExpectLight(t, b.Admin, "%LMQ%b", 0, "code 0 next 1 kept")
			b.ExpectNext("T", 6)
			offset, _ := b.Parts().Offsets.Query([]byte("g"), []byte("T"), 0)
			retries, timers := b.Parts().Groups.Find("g").Config().RetryMaxTimes, b.Parts().Timers.Stats().Pending
			if gone := b.Store.Queue("Gone", 0).Next(); offset != 5 || retries != 3 || timers != 5 || gone != 0 {
				t.Errorf("from the %s: offset %d, %d retries, %d timers, %d deleted messages", name, offset, retries, timers, gone)
			}
		}
	}
}

// A message of each kind is acknowledged before the backup, and more traffic comes before each of
// its requests.
func TestBackupUnderTrafficKeepsPendingMessages(t *testing.T) {
	t.Parallel()
	settings := With(slices.Concat(smallLog, QuickChecks, []string{"messageDelayLevel=2s"})...)
	master, slave := Start(t, AsReplica(), settings).Pair()
	for _, topic := range []string{"Later", "Popped", "Halves"} {
		master.Admin.CreateTopic(topic, 1)
	}
	master.Admin.MustSend(SendHeader("Later", 0, "UNIQ_KEY\x01timer\x02TIMER_DELAY_MS\x012000\x02"), []byte("timer"))
	master.Admin.MustSend(SendHeader("Later", 0, "DELAY\x011\x02"), []byte("delayed"))
	for _, body := range []string{"acked", "invisible"} {
		master.Admin.MustSend(SendHeader("Popped", 0, ""), []byte(body))
	}
	pop := PopHeader("g", "Popped", 10_000)
	pop.InvisibleTime = 2000
	master.Admin.ExpectReply(0, wire.RequestAckMessage, master.Admin.ExpectPop(pop, "acked invisible")[0].Ack, "")
	producer := Transactional{Client: master.Connect()}
	producer.End(producer.Begin("Halves", 0, "committed", ""), message.SysFlagTransactionCommit)
	master.Admin.ExpectAll("Halves", "committed")
	producer.Begin("Halves", 0, "open", "")
	sendLarge(master, "a", 5)

	busy, target := sourceOf(t, "slave", slave), faultfs.New()
	sender := master.Connect()
	busy.before = func(wire.RequestCode) error {
		_, err := sender.TrySend(SendHeader("Other", 0, ""), make([]byte, 5000))
		return err
	}
	if result := save(t, target, sourceOf(t, "master", master), busy); result.Source != busy {
		t.Errorf("the backup is from the %s", result.Source)
	}
	if n := master.Replication().Master.InSync; n != 2 {
		t.Errorf("the master counts %d replicas", n)
	}

	b := restored(t, target, master, settings)
	b.Admin = b.Connect()
	expectLarge(t, b, "aaaaa")
	if got := slices.Sorted(slices.Values(b.Admin.Drain("Later", 0, 0, 2))); !slices.Equal(got, []string{"delayed", "timer"}) {
		t.Errorf("delivered %q", got)
	}
	b.Admin.ExpectPop(pop, "invisible'")
	producer = Transactional{Client: b.Connect()}
	producer.Join()
	producer.RespondToChecks(1, func(string) int32 { return message.SysFlagTransactionCommit })
	b.Admin.ExpectAll("Halves", "committed open")
}

// With a limit, a log file takes several requests, which are under way at once.
func TestBackupKeepsItsRate(t *testing.T) {
	t.Parallel()
	const rate = 1 << 20
	b, target := Start(t, With(smallLog...)), faultfs.New()
	sendLarge(b, "a", 12)
	began := time.Now()
	result, err := backup.Save(t.Context(), backup.Options{FS: target, Dir: backupDir, Broker: "test", Master: sourceOf(t, "master", b),
		Rate: rate, Progress: func(int64, int64) {}})
	if took := time.Since(began); err != nil || took.Seconds() < 0.5*float64(result.Copied)/rate {
		t.Fatalf("copied %d bytes in %v, with the error %v", result.Copied, took, err)
	}
	expectLarge(t, restored(t, target, b, With(smallLog...)), "aaaaaaaaaaaa")
}

func TestBackupCopiesOnlyWhatIsNew(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	master := sourceOf(t, "master", b)
	var before int64
	for _, step := range []struct {
		text string
		n    int
	}{{"", 0}, {"a", 7}, {"", 0}, {"b", 1}, {"c", 4}} {
		sendLarge(b, step.text, step.n)
		result := save(t, target, master)
		if result.Copied != result.LogBytes()-before {
			t.Errorf("copied %d bytes, but the log has grown from %d to %d", result.Copied, before, result.LogBytes())
		}
		testutil.Equal(t, "the bytes of all pieces", bytesOf(target, "log-"), result.LogBytes())
		before = result.LogBytes()
	}

	// A restored broker continues the same backup.
	b = restored(t, target, b, With(smallLog...))
	sendLarge(b, "d", 1)
	if result := save(t, target, sourceOf(t, "restored", b)); result.Copied != result.LogBytes()-before {
		t.Errorf("copied %d bytes of %d from the restored broker", result.Copied, result.LogBytes())
	}
	expectLarge(t, restored(t, target, b, With(smallLog...)), "aaaaaaabccccd")
}

// The machine of the backup loses its power after each operation on its disk.
func TestInterruptedBackupLeavesAWholeBackup(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	master := sourceOf(t, "master", b)
	sendLarge(b, "a", 4)
	old := save(t, target, master)
	sendLarge(b, "b", 4)
	var cuts []*faultfs.FS
	target.Observe(func(e faultfs.Event) {
		if e.Done && e.Op&(faultfs.OpRename|faultfs.OpRemove|faultfs.OpSyncDir|faultfs.OpSync) != 0 {
			cuts = append(cuts, target.PowerCut(NewRand(uint64(len(cuts)))))
		}
	})
	newer := save(t, target, master)
	target.Observe(nil)

	seen, hasResumed := map[int64]bool{}, false
	for _, cut := range cuts {
		m, err := backup.Restore(t.Context(), restoreOptions(cut.Kill(), b))
		if err != nil {
			t.Fatal(err)
		}
		seen[m.LogBytes] = true
		copied := save(t, cut, master).Copied
		hasResumed = hasResumed || (copied > 0 && copied < newer.Copied)
	}
	if len(seen) != 2 || !seen[old.LogBytes()] || !seen[newer.LogBytes()] || !hasResumed {
		t.Errorf("the backups had logs of %v bytes, and a run has resumed: %v", seen, hasResumed)
	}
	expectLarge(t, restored(t, cuts[len(cuts)/2], b, With(smallLog...)), "aaaabbbb")
}

// The source fails at each request in turn.
func TestBackupGoesOnWithAnotherReplica(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(smallLog...)).Pair()
	sendLarge(master, "a", 4)
	errKilled := errors.New("killed")
	for requests := 0; ; requests++ {
		dying, left, target := sourceOf(t, "slave", slave), requests, faultfs.New()
		dying.before = func(wire.RequestCode) error {
			if left--; left < 0 {
				return errKilled
			}
			return nil
		}
		result, warnings, err := trySave(t, target, sourceOf(t, "master", master), dying)
		if err != nil || result.Copied != result.LogBytes() || tryRestore(t, target, master) != nil {
			t.Fatalf("after %d requests: %+v, %v", requests, result, err)
		}
		if result.Source == dying {
			return
		}
		if warnings != "killed; going on with master\n" {
			t.Errorf("after %d requests, the warnings are %q", requests, warnings)
		}
	}
}

func TestBackupOutlastsAFailover(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		master, slave := Start(t, AsReplica(), With(smallLog...)).Pair()
		nextMoment()
		sendLarge(master, "a", 7)
		target := faultfs.New()
		save(t, target, sourceOf(t, "master", master), sourceOf(t, "slave", slave).once(wire.RequestReadLog, 2, func() {
			master.Shutdown()
			slave.Promote(2, 2)
			sendLarge(slave, "b", 2)
		}))
		expectLarge(t, restored(t, target, slave, With(smallLog...)), "aaaaaaabb")
	})
}

func TestBackupPassesOverASlaveThatLags(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("allAckInSyncStateSet=false"), With(smallLog...)).Pair()
	sendLarge(master, "a", 1)
	slave.StopSlave()
	sendLarge(master, "b", 1)
	target := faultfs.New()
	_, warnings, err := trySave(t, target, sourceOf(t, "master", master), sourceOf(t, "slave", slave))
	if err != nil || !strings.Contains(warnings, "slave lacks the newest messages") {
		t.Fatalf("the backup has ended with %v, and warned %q", err, warnings)
	}
	expectLarge(t, restored(t, target, master, With(smallLog...)), "ab")
	_, _, err = trySave(t, target, sourceOf(t, "slave", slave))
	expectError(t, err, "slave is not the master")
}

// A power cut gives the offsets of saved messages to others.
func TestBackupFollowsALogThatHasLostItsEnd(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	sendLarge(b, "a", 4)
	b.Shutdown()
	earlier := b.Disk.(*faultfs.FS).Kill()
	b.Restart(b.Disk)
	sendLarge(b, "b", 1)
	save(t, target, sourceOf(t, "master", b))
	before := filesOf(target, backupDir)

	// The store is reopened between the log and the snapshot.
	moving := sourceOf(t, "master", b)
	_, _, err := trySave(t, target, moving.once(wire.RequestGetBackupSnapshot, 0, func() {
		b.Restart(earlier)
		sendLarge(b, "c", 2)
		moving.addr = b.Addr
	}))
	expectError(t, err, "has restarted")
	after := filesOf(target, backupDir)
	for path, content := range before {
		if after[path] != content {
			t.Errorf("a run that has failed has changed %s", path)
		}
	}
	saveAfterALoss(t, target, b)
	expectLarge(t, restored(t, target, b, With(smallLog...)), "aaaacc")
}

// The log loses the end-of-file mark after a saved record, and a small message takes its place.
func TestBackupFollowsALogThatHasLostTheEndOfAFile(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	sendLarge(b, "a", 3)
	earlier := b.Disk.(*faultfs.FS).Kill()
	sendLarge(b, "b", 1)
	save(t, target, sourceOf(t, "master", b))

	b.Restart(earlier)
	b.Connect().MustSend(SendHeader("T", 0, ""), []byte("c"))
	sendLarge(b, "d", 1)
	saveAfterALoss(t, target, b)
	expectLarge(t, restored(t, target, b, With(smallLog...)), "aaacd")
}

func TestBackupOutlastsRetention(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(Expiring...)), faultfs.New()
	b.Admin = b.Connect()
	b.Admin.CreateTopic("T", 1)
	b.Admin.SendTimer("T", "pending", message.PropertyTimerDelayMs, 3_600_000)
	sendLarge(b, "a", 9)
	result := save(t, target, sourceOf(t, "master", b).once(wire.RequestReadLog, 4, func() { b.Expire(t, b.Admin) }))
	if result.First == 0 || bytesOf(target, "log-") != result.LogBytes() {
		t.Errorf("the backup keeps a part of the log that has expired: %+v", result)
	}
	b = restored(t, target, b, With(Expiring...))
	b.Admin = b.Connect()
	if b.ExpectNext("T", 9); b.Parts().Timers.Stats().Pending != 1 {
		t.Error("the timer is lost")
	}
}

// docs/reference/backups.md says to copy the tier first, and to restore with that copy.
func TestBackupContinuesAnEarlierCopyOfTheTier(t *testing.T) {
	t.Parallel()
	tier, target, settings := faultfs.New(), faultfs.New(), With(tierSettings("/tier")...)
	b := Start(t, WithObjects(objstore.NewDir(tier, "/tier")), settings)
	c := b.Connect()
	c.MustSend(SendHeader("T", 0, ""), []byte("old"))
	offload(c, b)
	c.MustSend(SendHeader("T", 0, ""), []byte("both"))
	syncTier(b)
	copied := tier.Kill()
	c.MustSend(SendHeader("T", 0, ""), []byte("new"))
	if result := save(t, target, sourceOf(t, "master", b)); !result.HasTier || result.First == 0 {
		t.Fatalf("the backup is %+v", result)
	}
	b = restored(t, target, b, WithObjects(objstore.NewDir(copied, "/tier")), settings)
	syncTier(b)
	c = b.Connect()
	c.MustSend(SendHeader("T", 0, ""), []byte("later"))
	offload(c, b)
	c.ExpectAll("T", "old both new later")
}

func TestBackupNeedsAnAdministrator(t *testing.T) {
	t.Parallel()
	b, target := Start(t, WithACL(), WithRootAdmin()), faultfs.New()
	reader := b.AddUser("reader")
	reader.ExpectReply(Denied, wire.RequestReadLog, wire.ReadLogRequestHeader{MaxBytes: 100}, "")
	reader.ExpectReply(Denied, wire.RequestGetBackupSnapshot, wire.GetSnapshotRequestHeader{}, "")
	save(t, target, sourceOf(t, "master", b, "root", "root-secret"))
	b = restored(t, target, b, WithACL(), WithRootAdmin())
	if password, _ := b.Access().Password("reader"); password != "reader-secret" {
		t.Errorf("the restored user has the password %q", password)
	}

	// Without access control, anyone could read the passwords that the store still has.
	b.Shutdown()
	target = faultfs.New()
	save(t, target, sourceOf(t, "open", Start(t, OnDisk(b.Disk))))
	if target.Contains(backupDir+"/test", []byte("reader-secret"), false) {
		t.Error("the backup of a broker without access control has a password")
	}
}

func TestRefusedBackupChangesNothing(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	master := sourceOf(t, "master", b)
	sendLarge(b, "a", 4)
	save(t, target, master)
	before := filesOf(target, backupDir)
	sendLarge(b, "b", 7)
	expectRefused := func(from *source, text string) {
		t.Helper()
		_, _, err := trySave(t, target, from)
		if expectError(t, err, text); !maps.Equal(filesOf(target, backupDir), before) {
			t.Errorf("the backup has changed, although %v", err)
		}
	}
	expectRefused(sourceOf(t, "new disk", Start(t, With(smallLog...))), "another store with the broker name")

	lock, err := target.Lock(backupDir + "/test/lock")
	if err != nil {
		t.Fatal(err)
	}
	expectRefused(master, "another backup is writing")
	lock.Close()

	// The disk fills during the run, and is then too full for the run to begin.
	master.once(wire.RequestReadLog, 5, func() { target.SetCapacity(1<<20, 1<<20) })
	expectRefused(master, "needs a larger disk")
	expectRefused(master, "use a larger disk")
}

func flipByte(t *testing.T, disk sysio.FS, path string, at int64) {
	t.Helper()
	file, err := disk.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	b := make([]byte, 1)
	_, readErr := file.ReadAt(b, at)
	b[0] ^= 0x40
	if _, err := file.WriteAt(b, at); err != nil || readErr != nil {
		t.Fatal(err, readErr)
	}
}

func TestRestoreNeedsAnEmptyDirectoryAndSurvivesAPowerCut(t *testing.T) {
	t.Parallel()
	b, disk := Start(t, With(smallLog...)), faultfs.New()
	sendLarge(b, "a", 4)
	save(t, disk, sourceOf(t, "master", b))
	var cuts []*faultfs.FS
	disk.Observe(func(e faultfs.Event) {
		if e.Done && e.Op&(faultfs.OpRename|faultfs.OpRemove|faultfs.OpLink) != 0 {
			cuts = append(cuts, disk.PowerCut(NewRand(uint64(len(cuts)))))
		}
	})
	if err := tryRestore(t, disk, b); err != nil {
		t.Fatal(err)
	}
	disk.Observe(nil)
	want := filesOf(disk, "/data")
	expectError(t, tryRestore(t, disk, b), "is not empty")
	for i, cut := range append(cuts, disk) {
		// The restore is either complete or can be repeated.
		if err := tryRestore(t, cut, b); err != nil {
			expectError(t, err, "is not empty")
		}
		if !maps.Equal(filesOf(cut, "/data"), want) {
			t.Errorf("after power cut %d, the store has %q", i, slices.Sorted(maps.Keys(filesOf(cut, "/data"))))
		}
	}
}
