package offsets

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"peregrine/broker/state/statelog"
	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/broker/tables/quota"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

func options(fsys sysio.FS) Options {
	return Options{FS: fsys, Path: "consumerOffset.json", Logger: slog.New(slog.DiscardHandler),
		Now: func() message.Millis { return 1_700_000_000_000 }}
}

func open(t testing.TB, fsys sysio.FS) *Table {
	t.Helper()
	o := options(fsys)
	o.Log = statelogtest.New(t)
	table, err := Open(o)
	testutil.Must(t, err)
	return table
}

func query(table *Table, group, topic string, id message.QueueID) message.QueueOffset {
	if offset, ok := table.Query([]byte(group), []byte(topic), id); ok {
		return offset
	}
	return -1
}

// nearlyFull is a disk whose reserve is in use.
type nearlyFull struct{}

func (nearlyFull) Room() (room, total int64) { return 500, 8000 }
func (nearlyFull) SetShortOfSpace(bool)      {}

func TestRecordsOfCommitsCountForTheirUser(t *testing.T) {
	table := open(t, faultfs.New())
	table.writes = &quota.Writes{Disk: quota.NewDisk(nearlyFull{}, func(account.ID) bool { return false })}
	commit := func(user string, offset message.QueueOffset) (kept, logged bool) {
		kept = table.Commit(account.User(user), []byte("g"), []byte("t"), 0, offset)
		testutil.Must(t, table.collect(func(entries []statelog.Entry) error {
			for _, e := range entries {
				logged = true
				table.writes.ChargeChange(e.Account, len(e.Key)+len(e.Value))
			}
			return nil
		}))
		return kept && query(table, "g", "t", 0) == offset, logged
	}
	commit("owner", 0)
	for offset := range message.QueueOffset(500) {
		if kept, logged := commit("busy", offset+1); !kept || logged && offset == 499 {
			t.Fatalf("commit %d: kept %v, logged %v", offset, kept, logged)
		}
	}
	if kept, _ := commit("busy", 1); kept {
		t.Error("the user may step back, which needs a record")
	}
	if _, logged := commit("owner", 1000); !logged {
		t.Error("another user's commit is not logged")
	}
}

func TestLastCommitCounts(t *testing.T) {
	table := open(t, faultfs.New())
	for _, offset := range []message.QueueOffset{0, 10, 5, 7} {
		if !table.Commit(account.None, []byte("g"), []byte("t"), 3, offset) || query(table, "g", "t", 3) != offset {
			t.Errorf("after a commit of %d: %d", offset, query(table, "g", "t", 3))
		}
	}
	for _, absent := range []message.QueueID{0, 2, 4, -1, 1 << 30} {
		if got := query(table, "g", "t", absent); got != -1 {
			t.Errorf("queue %d has %d", absent, got)
		}
	}
	table.Commit(account.None, []byte("g"), []byte("t"), 3, -5)
	if got := query(table, "g", "t", 3); got != -1 {
		t.Errorf("a negative offset was returned as %d", got)
	}
}

func TestCommitsAboveLimitsAreRejected(t *testing.T) {
	table := open(t, faultfs.New())
	for _, id := range []message.QueueID{-1, QueueIDMax + 1, 1<<31 - 1} {
		if table.Commit(account.None, []byte("g"), []byte("t"), id, 1) {
			t.Errorf("queue %d was accepted", id)
		}
	}
	if countPairs(table) != 0 || len(table.GroupsOf("t")) != 0 {
		t.Error("rejected commits changed the table")
	}
	table.memory.SetCeiling(pairBytes)
	if table.Commit(account.None, []byte("g"), []byte("t"), 0, 1) {
		t.Error("a pair above the limit was accepted")
	}
}

func TestApacheFilesLoad(t *testing.T) {
	for _, version := range []string{"5.5.0", "4.9.4"} {
		data, err := os.ReadFile(filepath.Join("testdata", "consumerOffset-"+version+".json"))
		testutil.Must(t, err)
		x := faultfs.New()
		testutil.Must(t, sysio.AtomicWriteFile(x, "consumerOffset.json", data, false))
		table := open(t, x)
		standard, err := wire.StandardJSON(data)
		testutil.Must(t, err)
		var file struct {
			OffsetTable     map[string]map[message.QueueID]message.QueueOffset
			PullOffsetTable json.RawMessage
		}
		testutil.Must(t, json.Unmarshal(standard, &file))
		for key, queues := range file.OffsetTable {
			topic, group, _ := strings.Cut(key, "@")
			for id, want := range queues {
				if got := query(table, group, topic, id); got != want {
					t.Errorf("%s: %s queue %d: %d, want %d", version, key, id, got, want)
				}
			}
		}
		table.Commit(account.None, []byte("GA"), []byte("FixA"), 0, 499)
		testutil.Must(t, table.Persist())
		written, err := sysio.ReadFile(x, "consumerOffset.json")
		testutil.Must(t, err)
		var after struct {
			GroupTopicMap   map[string][]string
			OffsetTable     map[string]map[message.QueueID]message.QueueOffset
			PullOffsetTable json.RawMessage
		}
		testutil.Must(t, json.Unmarshal(written, &after))
		file.OffsetTable["FixA@GA"][0] = 499
		if fmt.Sprint(after.OffsetTable) != fmt.Sprint(file.OffsetTable) {
			t.Errorf("%s: written %v, want %v", version, after.OffsetTable, file.OffsetTable)
		}
		if !slices.Contains(after.GroupTopicMap["GA"], "FixA") || len(after.PullOffsetTable) == 0 {
			t.Errorf("%s: %s", version, written)
		}
		if len(file.PullOffsetTable) > 0 && len(after.PullOffsetTable) < len(file.PullOffsetTable) {
			t.Errorf("%s: the pull offsets are lost", version)
		}
	}
}

func TestNothingChangedNothingWritten(t *testing.T) {
	x := faultfs.New()
	table := open(t, x)
	table.Commit(account.None, []byte("g"), []byte("t"), 0, 1)
	testutil.Must(t, table.Persist())
	writes := 0
	x.Observe(func(e faultfs.Event) {
		if e.Op == faultfs.OpWrite && e.Done {
			writes++
		}
	})
	testutil.Must(t, table.Persist())
	table.Commit(account.None, []byte("g"), []byte("t"), 0, 1)
	testutil.Must(t, table.Persist())
	if writes != 0 {
		t.Errorf("%d writes without a change", writes)
	}
	table.Commit(account.None, []byte("g"), []byte("t"), 0, 2)
	testutil.Must(t, table.Persist())
	if writes == 0 {
		t.Error("a change was not written")
	}
}

func TestDataVersionGrowsEvery500Commits(t *testing.T) {
	table := open(t, faultfs.New())
	before := table.Version().Counter
	for i := range 1000 {
		table.Commit(account.None, []byte("g"), []byte("t"), 0, message.QueueOffset(i))
	}
	if got := table.Version().Counter - before; got != 2 {
		t.Errorf("%d steps", got)
	}
}

func TestCommitAndQueryAllocateNothing(t *testing.T) {
	table := open(t, faultfs.New())
	group, topic := []byte("group"), []byte("topic")
	table.Commit(account.None, group, topic, 7, 0)
	n := message.QueueOffset(0)
	if allocs := testing.AllocsPerRun(2000, func() {
		n++
		table.Commit(account.None, group, topic, 7, n)
		if got, ok := table.Query(group, topic, 7); !ok || got != n {
			t.Fatal("wrong offset")
		}
	}); allocs != 0 {
		t.Errorf("%v allocations", allocs)
	}
}

// No commit is lost while the arrays grow and the table is saved concurrently.
func TestNoConcurrentCommitIsLost(t *testing.T) {
	x := faultfs.New()
	table := open(t, x)
	const queues = 200
	var writers sync.WaitGroup
	for w := range 8 {
		writers.Add(1)
		go func() {
			defer writers.Done()
			for id := w; id < queues; id += 8 {
				for offset := range 20 {
					table.Commit(account.None, []byte("g"), []byte("t"), message.QueueID(id), message.QueueOffset(offset))
				}
			}
		}()
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for range 20 {
			if err := table.Persist(); err != nil {
				t.Error(err)
			}
		}
	}()
	writers.Wait()
	<-done
	testutil.Must(t, table.Persist())
	after := open(t, x.PowerCut(nil))
	for id := range message.QueueID(queues) {
		if query(table, "g", "t", id) != 19 || query(after, "g", "t", id) != 19 {
			t.Errorf("queue %d: %d in memory, %d in the file", id, query(table, "g", "t", id), query(after, "g", "t", id))
		}
	}
}

func TestPersistedSurvivesPowerCut(t *testing.T) {
	for seed := range uint64(20) {
		x := faultfs.New()
		r := rand.New(rand.NewPCG(seed, 3))
		table := open(t, x)
		persisted := message.QueueOffset(-1)
		var cuts []*faultfs.FS
		x.Observe(func(faultfs.Event) { cuts = append(cuts, x.PowerCut(r), x.Kill()) })
		for next := range message.QueueOffset(3) {
			cuts = cuts[:0]
			table.Commit(account.None, []byte("g"), []byte("t"), 0, next)
			testutil.Must(t, table.Persist())
			for _, y := range cuts {
				if got := query(open(t, y), "g", "t", 0); got != persisted && got != next {
					t.Fatalf("seed %d: %d after a power cut between %d and %d", seed, got, persisted, next)
				}
			}
			persisted = next
		}
		x.Observe(nil)
	}
}

// Random commits, removals and restarts against a plain map.
func TestModel(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		x := faultfs.New()
		table := open(t, x)
		type key struct {
			group, topic string
			id           message.QueueID
		}
		model := map[key]message.QueueOffset{}
		names := rapid.SampledFrom([]string{"a", "b", "c"})
		ids := rapid.SampledFrom([]message.QueueID{0, 1, 5, 17})
		r.Repeat(map[string]func(*rapid.T){
			"commit": func(r *rapid.T) {
				k := key{names.Draw(r, "group"), names.Draw(r, "topic"), ids.Draw(r, "queue")}
				model[k] = message.QueueOffset(rapid.IntRange(0, 9).Draw(r, "offset"))
				table.Commit(account.None, []byte(k.group), []byte(k.topic), k.id, model[k])
			},
			"remove topic": func(r *rapid.T) {
				topic := names.Draw(r, "topic")
				table.RemoveTopic(topic)
				for k := range model {
					if k.topic == topic {
						delete(model, k)
					}
				}
			},
			"remove group": func(r *rapid.T) {
				group := names.Draw(r, "group")
				table.RemoveGroup(group)
				for k := range model {
					if k.group == group {
						delete(model, k)
					}
				}
			},
			"restart": func(r *rapid.T) {
				testutil.Must(t, table.Persist())
				x = x.PowerCut(nil)
				table = open(t, x)
			},
			"": func(r *rapid.T) {
				groups := map[string]map[string]bool{}
				for k, want := range model {
					if got := query(table, k.group, k.topic, k.id); got != want {
						r.Fatalf("%v: %d, want %d", k, got, want)
					}
					if groups[k.topic] == nil {
						groups[k.topic] = map[string]bool{}
					}
					groups[k.topic][k.group] = true
				}
				for _, topic := range []string{"a", "b", "c"} {
					if got := table.GroupsOf(topic); len(got) != len(groups[topic]) {
						r.Fatalf("topic %s: groups %v, want %v", topic, got, groups[topic])
					}
				}
			},
		})
	})
}

func TestBudgetBoundsCommitsButNotLoading(t *testing.T) {
	o := options(faultfs.New())
	o.Ledgers, o.VersionStep = budget.Limited(100_000), 1
	o.Log = statelogtest.New(t)
	table, err := Open(o)
	testutil.Must(t, err)
	n := 0
	for n < 1000 && table.Commit(account.None, fmt.Append(nil, n), []byte("t"), QueueIDMax, 1) {
		n++
	}
	if n < 150 || n == 1000 || table.Version().Counter != int64(n) || table.Clone(account.None, "0", "copy", "t") == nil {
		t.Errorf("%d pairs, version %d", countPairs(table), table.Version().Counter)
	}
	testutil.Must(t, table.Persist())
	o.Ledgers = budget.Limited(1)
	o.Log = statelogtest.New(t)
	table, err = Open(o)
	testutil.Must(t, err)
	if countPairs(table) != n || !table.Commit(account.None, []byte("0"), []byte("t"), QueueIDMax, 2) {
		t.Errorf("%d of %d pairs loaded, or a known offset was rejected", countPairs(table), n)
	}
	if table.RemoveTopic("t"); table.memory.Used() != 0 {
		t.Errorf("%d bytes remain", table.memory.Used())
	}
}

func TestLightOffsetsHaveTheirOwnBudget(t *testing.T) {
	o := options(faultfs.New())
	o.Ledgers, o.Light = budget.Limited(10_000), true
	o.Log = statelogtest.New(t)
	table, err := Open(o)
	testutil.Must(t, err)
	for _, names := range [][2]string{{"%LMQ%g", "t"}, {"g", "%LMQ%t"}} {
		for n := range 100 {
			if table.Commit(account.None, []byte(names[0]), fmt.Append(nil, names[1], n), 0, 1) && n == 99 {
				t.Errorf("%v has no limit", names)
			}
		}
	}
	if !table.Commit(account.None, []byte("g"), []byte("t"), 0, 1) || table.Clone(account.None, "g", "copy", "t") != nil ||
		table.Clone(account.None, "g", "%LMQ%copy", "t") == nil {
		t.Error("the budgets are not separate")
	}
	if table.Mirror(nil); table.memory.Used() != 0 || table.lightMemory.Used() != 0 {
		t.Errorf("%d and %d bytes remain", table.memory.Used(), table.lightMemory.Used())
	}
}

func FuzzEntryWithOwner(f *testing.F) {
	f.Add(appendEntries(nil, account.User("u"), "g", "t", []queueValue{{id: 1}})[0].Value)
	f.Fuzz(func(t *testing.T, value []byte) {
		_, queues := cutOwner(value)
		if values, err := parseValues(queues); err == nil && len(values) == 0 && len(value) > 0 {
			t.Error("the entry reads as a removal")
		}
	})
}

func countPairs(table *Table) int {
	_, n := table.Pairs(0)
	return n
}

// Version returns the table's data version.
func (t *Table) Version() wire.DataVersion {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.version
}

func TestCommitsAfterAHoleMoveNoGroupForward(t *testing.T) {
	disk, journal := faultfs.New(), new(statelogtest.Journal)
	start := func() *Table {
		o := options(disk)
		o.Log = statelogtest.Slave(t, journal)
		table, err := Open(o)
		testutil.Must(t, err)
		o.Log.Attach(journal)
		testutil.Must(t, o.Log.Recover())
		testutil.Must(t, o.Log.Lead())
		return table
	}
	commit := func(table *Table, offsets ...message.QueueOffset) {
		for id, offset := range offsets {
			table.Commit(account.None, []byte("g"), []byte("t"), message.QueueID(id), offset)
		}
		if rejection := table.log.Flush(statelog.Offsets); rejection != nil {
			t.Fatal(rejection)
		}
	}
	expect := func(table *Table, offsets ...message.QueueOffset) {
		t.Helper()
		for id, want := range offsets {
			if got := query(table, "g", "t", message.QueueID(id)); got != want {
				t.Errorf("queue %d is at %d, want %d", id, got, want)
			}
		}
	}

	table := start()
	testutil.Must(t, table.Persist())
	commit(table, 5, 5)
	journal.Tear()
	commit(table, 6, 4, 3, 0)
	table = start()
	expect(table, 5, 4, -1, 0)

	// The hole must not count against the commits of a later run, even if no record follows it.
	journal.Tear()
	commit(start(), 7)
	expect(start(), 7)
}

type named struct {
	name     string
	lifetime store.Lifetime
}

func (n *named) NameBytes() []byte         { return []byte(n.name) }
func (n *named) Lifetime() *store.Lifetime { return &n.lifetime }

// The request has looked up its names before the deletion, and gets to the table after it.
func TestLateRequestsLeaveNoOffsetForASuccessor(t *testing.T) {
	for deleted := range 2 {
		table := open(t, faultfs.New())
		group, topic := &named{name: "g"}, &named{name: "t"}
		table.CommitForClient(account.None, group, topic, 0, 5)
		if got := query(table, "g", "t", 0); got != 5 {
			t.Fatalf("a commit gives %d", got)
		}
		[]*named{group, topic}[deleted].lifetime.End()
		table.RemoveTopic("t")
		table.CommitForClient(account.None, group, topic, 0, 6)
		rejection := table.Reset(account.None, "g", "t", map[message.QueueID]message.QueueOffset{0: 7}, group, topic)
		if got := query(table, "g", "t", 0); got != -1 || rejection == nil {
			t.Errorf("the offset is %d, and the reset has got %v", got, rejection)
		}

		table.CommitIfNone(account.None, group, topic, 1)
		table.LeaveUndecided(account.None, group, topic, 2)
		table.SetUnlessDeleted("g", "t", 3, 8, group, topic)
		table.Commit(account.None, group.NameBytes(), topic.NameBytes(), 4, 9, group, topic)
		rejection = table.Assign(account.None, "g", "t", map[message.QueueID]message.QueueOffset{5: 10}, group, topic)
		if left := table.Of("g", "t"); left != nil || rejection == nil {
			t.Errorf("the broker's own writes have left %v, and the assignment has got %v", left, rejection)
		}
	}
}

func TestPairsAreListedByTopicUntilTheyAreRemoved(t *testing.T) {
	positions := NewPositions(budget.Limited(1 << 20).Open(budget.PullPositions))
	for _, group := range []string{"a", "b", "c"} {
		for _, topic := range []string{"T", "U"} {
			positions.Commit(account.None, []byte(group), []byte(topic), 0, 1)
			positions.Commit(account.None, []byte(group), []byte(topic), 1, 1)
		}
	}
	positions.RemoveGroup("b")
	testutil.Equal(t, "the groups of T", fmt.Sprint(positions.GroupsOf("T")), "[a c]")
	positions.RemoveTopic("T")
	testutil.Equal(t, "the topics of a", fmt.Sprint(positions.TopicsOf("a")), "[U]")
	testutil.Equal(t, "the topics in the index", len(positions.topics), 1)
}
