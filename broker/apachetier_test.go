package broker_test

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/migrate/apachetier"
	"peregrine/wire"
)

// apacheTierFixture returns the directory of a store, that of its topic in Apache's tier, and the
// settings for both.
func apacheTierFixture(t *testing.T) (dir, topicDir string, settings []string) {
	dir = testutil.Unpack(t, "testdata/kinds/tiered.tar.gz", t.TempDir())
	return dir, filepath.Join(dir, "tier/212d6b50_DefaultCluster/broker-a/KTier"), []string{"mappedFileSizeCommitLog=65536",
		"mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200", "maxIndexNum=1000", "brokerName=broker-a", "fileReservedTime=876000",
		"messageStorePlugIn=org.apache.rocketmq.tieredstore.TieredMessageStore", "tieredStoreFilePath=" + filepath.Join(dir, "tier"),
		"tieredBackendServiceProvider=org.apache.rocketmq.tieredstore.provider.PosixFileSegment", "tieredStoreFileReservedTime=876000"}
}

// The oldest messages are in Apache's tier, the next in ours, and the newest in the log.
func TestBothTiers(t *testing.T) {
	t.Parallel()
	dir, topicDir, settings := apacheTierFixture(t)
	settings = append(settings, "fileReservedTime=0", "deleteCommitLogFilesInterval=0")
	edit(t, sysio.OS{}, filepath.Join(topicDir, "0/COMMIT_LOG/cfcd208400000000000000000000"), 536+100, 1, func(b []byte) { b[0]++ })
	edit(t, sysio.OS{}, filepath.Join(topicDir, "0/CONSUME_QUEUE/cfcd208400000000000000000000"), 3*20, 1, func(b []byte) { b[0] = 9 })
	b := Start(t, InDir(dir), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	for i := range 10 {
		c.MustSend(SendHeader("KTier", 0, ""), fmt.Appendf(make([]byte, 30_000), "%d", i))
	}
	b.Settle()
	testutil.Eventually(t, "retention", func() bool {
		err := b.SyncTier(t.Context())
		b.Store.DeleteExpiredLog()
		return err == nil && b.Store.Queue("KTier", 0).Min() > 152
	})
	var offsets []int64
	for next := int64(0); next < 160; {
		cmd := c.Pull(PullHeader("KTier", 0, next, "*"))
		for _, v := range Records(t, cmd.Body) {
			offsets = append(offsets, int64(v.QueueOffset))
		}
		if _, after, _ := PullResult(t, cmd); after > next {
			next = after
		} else {
			t.Fatalf("at %d: code %d %s", next, cmd.Code, cmd.Remark)
		}
	}
	if len(offsets) != 158 || fmt.Sprint(offsets[:3]) != "[0 2 4]" || offsets[157] != 159 {
		t.Errorf("offsets: %v", offsets)
	}

	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "KTier"}, "")
	if left, _ := filepath.Glob(filepath.Join(topicDir, "*")); len(left) > 0 {
		t.Errorf("left after the deletion: %v", left)
	}
}

// Unlike a compacted queue, one with Apache's tier serves nothing below its first offset.
func TestApacheTierHonorsTheReserveTime(t *testing.T) {
	t.Parallel()
	dir, _, settings := apacheTierFixture(t)
	b := Start(t, InDir(dir), With(settings...))
	q := b.Store.Queue("KTier", 0)
	if _, first := q.Expire(Now() + 1); first != 150 {
		t.Fatalf("the first offset is %d", first)
	}
	expectRecords(Dial(t, b.Addr, wire.EncodingJSON), PullHeader("KTier", 0, int64(q.Min()), "*"), "21 to 150:")
}

// A queue that is only in Apache's tier continues there, unless its topic no longer exists.
func TestApacheTierOutlivesItsQueue(t *testing.T) {
	t.Parallel()
	dir, topicDir, settings := apacheTierFixture(t)
	for _, name := range []string{"KIdle", "KGone"} {
		if err := os.CopyFS(filepath.Join(filepath.Dir(topicDir), name), os.DirFS(topicDir)); err != nil {
			t.Fatal(err)
		}
	}
	b := Start(t, InDir(dir), With(settings...))
	Dial(t, b.Addr, wire.EncodingJSON).CreateWith("KIdle", "")
	b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("KIdle"), 0, 30)
	b.Shutdown()
	for range 2 {
		b = Start(t, InDir(dir), With(settings...))
		offset, _ := b.Parts().Offsets.Query([]byte("g"), []byte("KIdle"), 0)
		if q := b.Store.Queue("KIdle", 0); q.Next() != 150 || !q.HasArchive() || offset != 30 || b.Store.Queue("KGone", 0).Next() != 0 {
			t.Errorf("the queue continues at %d, and its group at %d", q.Next(), offset)
		}
		b.Shutdown()
	}
}

// A crash can interrupt the deletion of a topic before its files in the tier are gone.
func TestApacheTierOfADeletedTopic(t *testing.T) {
	t.Parallel()
	dir, topicDir, settings := apacheTierFixture(t)
	saved := t.TempDir()
	if err := os.CopyFS(saved, os.DirFS(topicDir)); err != nil {
		t.Fatal(err)
	}
	b := Start(t, InDir(dir), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "KTier"}, "")
	c.CreateWith("KTier", "")
	b.Shutdown()
	if err := os.CopyFS(topicDir, os.DirFS(saved)); err != nil {
		t.Fatal(err)
	}
	b = Start(t, InDir(dir), With(settings...))
	if left, _ := filepath.Glob(filepath.Join(topicDir, "*")); len(left) > 0 || b.Store.Queue("KTier", 0).Next() > 0 {
		t.Errorf("the new topic inherits %v", left)
	}
}

func TestApacheTierExpires(t *testing.T) {
	t.Parallel()
	const reserveTime = 800000 * 3600_000 // of the topic
	dir, _, settings := apacheTierFixture(t)
	for _, c := range []struct {
		cut   message.Millis
		first message.QueueOffset
	}{{1798184926209, 20}, {1798185000000, -1}} {
		cfg := loadConfig(t, dir, settings)
		logger := slog.New(slog.DiscardHandler)
		st, err := store.Open(store.Options{FS: sysio.OS{}, Config: cfg, Logger: logger})
		if err != nil {
			t.Fatal(err)
		}
		st.SetReserveTime("KTier", reserveTime*time.Millisecond)
		tier, err := apachetier.Open(apachetier.Options{FS: sysio.OS{}, Config: cfg, Store: st, Logger: logger,
			Now: func() message.Millis { return c.cut + reserveTime }, Exists: func(string) bool { return true }})
		q := st.Queue("KTier", 0)
		if c.first < 0 {
			c.first = q.Min()
		}
		if err != nil || q.First() != c.first || q.Min() <= 20 {
			t.Errorf("the first offset is %d, want %d (%v)", q.First(), c.first, err)
		}
		tier.Close()
		st.Close(false)
	}
}

func loadConfig(t *testing.T, dir string, settings []string) *config.Config {
	cfg, _, err := config.Load(append(settings, "storePathRootDir="+dir), func(string) string { return "" }, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	cfg.Resolve(config.ThisMachine())
	return cfg
}

func TestApacheTierMustBeReadable(t *testing.T) {
	t.Parallel()
	dir, topicDir, settings := apacheTierFixture(t)
	cfg := loadConfig(t, dir, settings)
	if err := errors.Join(store.Check(sysio.OS{}, cfg), os.RemoveAll(filepath.Dir(topicDir))); err != nil {
		t.Fatal(err)
	}
	if err := store.Check(sysio.OS{}, cfg); !errors.Is(err, store.ErrRefused) {
		t.Errorf("without the tier: %v", err)
	}
}
