package topics

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// fakeQueues is a QueueOpener for an empty store.
type fakeQueues struct {
	mu     sync.Mutex
	queues map[string]*store.Queue
	calls  int
}

func (f *fakeQueues) Queue(topic string, id message.QueueID) *store.Queue {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls++
	key := fmt.Sprintf("%s/%d", topic, id)
	if f.queues == nil {
		f.queues = make(map[string]*store.Queue)
	}
	if f.queues[key] == nil {
		f.queues[key] = &store.Queue{}
	}
	return f.queues[key]
}

func (f *fakeQueues) Queues(func(*store.Queue) bool) {}

func (f *fakeQueues) DeleteTopicBefore(string, message.PhyOffset) error { return nil }

// recorder is a Registrar that records its calls.
type recorder struct {
	mu       sync.Mutex
	perms    map[string]int32
	counters []int64
}

func (r *recorder) TopicsChanged(changed []wire.TopicConfig, version wire.DataVersion) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.perms == nil {
		r.perms = make(map[string]int32)
	}
	for _, config := range changed {
		r.perms[config.TopicName] = config.Perm
	}
	r.counters = append(r.counters, version.Counter)
}

func (r *recorder) AwaitRoutes() {}

func (r *recorder) TopicDeleted(name string, version wire.DataVersion) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.perms, name)
	r.counters = append(r.counters, version.Counter)
}

func (r *recorder) knows(topic string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, ok := r.perms[topic]
	return ok
}

func stock() Settings {
	return Settings{Cluster: "DefaultCluster", Broker: "broker-a", AutoCreate: true, DefaultQueueNums: 8, ClusterTopic: true,
		BrokerTopic: true,
		TraceTopic:  wire.TraceTopic, TimerWheel: true, ReviveQueueNums: 8, ProtectSystemTopics: true, Permission: 6}
}

func options(fsys sysio.FS, registrar Registrar) Options {
	clock := new(atomic.Int64)
	clock.Store(1_700_000_000_000)
	return Options{FS: fsys, Path: "topics.json", Settings: stock(), Queues: &fakeQueues{}, Registrar: registrar,
		Logger: slog.New(slog.DiscardHandler), Now: func() message.Millis { return message.Millis(clock.Add(1)) }}
}

func open(t *testing.T, o Options) *Table {
	t.Helper()
	o.Log = statelogtest.New(t)
	table, err := Open(o)
	if err != nil {
		t.Fatal(err)
	}
	return table
}

func config(t *testing.T, table *Table, name string) wire.TopicConfig {
	t.Helper()
	topic := table.Find(name)
	if topic == nil {
		t.Fatalf("no topic %s", name)
	}
	return *topic.Config()
}

// The expected remarks were captured from Apache RocketMQ 5.5.0.
func TestNameErrorsMatchApache(t *testing.T) {
	long := strings.Repeat("x", 128)
	cases := []struct{ name, remark string }{
		{"T", ""}, {"%RETRY%g|h-1_2", ""}, {long[:127], ""},
		{"", "The specified topic is blank."}, {"  ", "The specified topic is blank."},
		{"a b", "The specified topic: a b, contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"},
		{"a.b", "The specified topic: a.b, contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"},
		{"../x", "The specified topic: ../x, contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"},
		{long, "The specified topic: " + long + ", is longer than topic max length: 127"},
		{"%RETRY%" + strings.Repeat("x", 248), ""}, {"%DLQ%" + strings.Repeat("x", 250), ""},
		{"%RETRY%" + strings.Repeat("x", 249), "The specified topic is DLQ or Retry topic: %RETRY%" + strings.Repeat("x", 249) +
			", and it's longer than topic max length: 255"},
	}
	for _, c := range cases {
		rejection := CheckName(c.name)
		if c.remark == "" && rejection == nil {
			continue
		}
		if rejection == nil || rejection.Remark != c.remark || rejection.Code != wire.ResponseInvalidParameter {
			t.Errorf("%.40q: %v", c.name, rejection)
		}
	}
}

func TestLoadedTopicsKnowWhetherTheyAreSystemTopics(t *testing.T) {
	disk := faultfs.New()
	testutil.Must(t, open(t, options(disk, nil)).Save())
	loaded := open(t, options(disk, nil))
	if loaded.Found() != sysio.SourceMain || !loaded.Find(ScheduleTopic).IsSystem() || !loaded.Find("broker-a").IsSystem() {
		t.Errorf("found: %v", loaded.Found())
	}
}

func TestSystemTopicsMatchApache(t *testing.T) {
	want := map[string][2]int32{
		SelfTestTopic: {1, 6}, wire.AutoCreateTopic: {8, 7}, BenchmarkTopic: {1024, 6}, "DefaultCluster": {16, 7}, "broker-a": {1, 7},
		OffsetMovedTopic: {1, 6}, ScheduleTopic: {18, 6}, "DefaultCluster_REPLY_TOPIC": {1, 6}, "rmq_sys_REVIVE_LOG_DefaultCluster": {8, 6},
		"rmq_sys_SYNC_BROKER_MEMBER_broker-a": {1, 1}, HalfTopic: {1, 6}, OpHalfTopic: {1, 6}, rocksHalfTopic: {1, 6},
		rocksOpHalfTopic: {1, 6}, TimerTopic: {1, 6},
	}
	table := open(t, options(faultfs.New(), nil))
	topics, version := table.Snapshot()
	got := map[string][2]int32{}
	for _, topic := range topics {
		c := topic.Config()
		if c.ReadQueueNums != c.WriteQueueNums {
			t.Errorf("%s: %d read, %d write queues", topic.Name(), c.ReadQueueNums, c.WriteQueueNums)
		}
		got[topic.Name()] = [2]int32{c.ReadQueueNums, c.Perm}
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v\nwant %v", got, want)
	}
	if version.Counter != 0 {
		t.Errorf("counter %d without a change", version.Counter)
	}
	for name := range want {
		if !table.IsSystem(name) {
			t.Errorf("%s is not a system topic", name)
		}
	}
	if !table.IsSystem("rmq_sys_anything") || table.IsSystem("T") {
		t.Error("the test for system topics is wrong")
	}
	o := options(faultfs.New(), nil)
	o.Settings.AutoCreate, o.Settings.TimerWheel, o.Settings.Trace, o.Settings.ClusterTopic = false, false, true, false
	table = open(t, o)
	if table.Find(wire.AutoCreateTopic) != nil || table.Find(TimerTopic) != nil || table.Find(wire.TraceTopic) == nil ||
		config(t, table, "DefaultCluster").Perm != 1 {
		t.Error("the conditions do not hold")
	}
}

// The expected topics are those that Apache RocketMQ 5.5.0 created for the same sends.
func TestAutoCreationMatchesApache(t *testing.T) {
	notified := &recorder{}
	table := open(t, options(faultfs.New(), notified))
	cases := []struct {
		creation    SendCreation
		queues      int32
		perm, flags int32
		code        wire.ResponseCode
	}{
		{SendCreation{"AC1", wire.AutoCreateTopic, 4, false, account.None}, 4, 6, 0, 0},
		{SendCreation{"AC1", "NODEF", 4, false, account.None}, 4, 6, 0, 0}, // already exists
		{SendCreation{"AC2", "NODEF", 4, false, account.None}, 0, 0, 0, wire.ResponseTopicNotExist},
		{SendCreation{"AC3", "AC1", 4, false, account.None}, 0, 0, 0, wire.ResponseTopicNotExist},
		{SendCreation{"AC4", "DefaultCluster", 40, false, account.None}, 16, 6, 0, 0},
		{SendCreation{"AC5", wire.AutoCreateTopic, -3, false, account.None}, 0, 6, 0, 0},
		{SendCreation{"AC6", wire.AutoCreateTopic, 4, true, account.None}, 4, 6, 1, 0},
		{SendCreation{"%RETRY%GZZ", "NODEF", 4, false, account.None}, 1, 6, 0, 0},
		{SendCreation{"%RETRY%GZX", "NODEF", 4, true, account.None}, 1, 6, 2, 0},
		{SendCreation{"%RETRY%GZY", wire.AutoCreateTopic, 4, false, account.None}, 4, 6, 0, 0},
		{SendCreation{"a b", wire.AutoCreateTopic, 4, false, account.None}, 0, 0, 0, wire.ResponseInvalidParameter},
	}
	for _, c := range cases {
		before := table.Version()
		topic, rejection := table.CreateOnSend(c.creation)
		if c.code != 0 {
			if topic != nil || rejection == nil || rejection.Code != c.code {
				t.Errorf("%v: %v, %v", c.creation, topic, rejection)
			}
			if table.Version() != before {
				t.Errorf("%v changed the table", c.creation)
			}
			continue
		}
		if rejection != nil {
			t.Errorf("%v: %v", c.creation, rejection)
			continue
		}
		got := topic.Config()
		what := fmt.Sprint(c.creation)
		testutil.Equal(t, what+": read queues", got.ReadQueueNums, c.queues)
		testutil.Equal(t, what+": write queues", got.WriteQueueNums, c.queues)
		testutil.Equal(t, what+": permission", got.Perm, c.perm)
		testutil.Equal(t, what+": system flag", got.TopicSysFlag, c.flags)
		testutil.Equal(t, what+": filter type", got.TopicFilterType, wire.TopicFilterSingleTag)
		if !notified.knows(c.creation.Topic) {
			t.Errorf("%v: the registrar was not notified before the call returned", c.creation)
		}
		if table.Lookup([]byte(c.creation.Topic)) != topic {
			t.Errorf("%v: Lookup finds another topic", c.creation)
		}
	}
	if _, rejection := table.CreateOnSend(SendCreation{Topic: "no", DefaultTopic: "no"}); rejection.Remark !=
		"topic[no] not exist, apply first please!\nSee https://rocketmq.apache.org/docs/bestPractice/06FAQ for further details." {
		t.Errorf("remark %q", rejection.Remark)
	}
}

func TestAutoCreationSwitchedOffClosesAnOldTemplate(t *testing.T) {
	x := faultfs.New()
	testutil.Must(t, open(t, options(x, nil)).Save())
	o := options(x, nil)
	o.Settings.AutoCreate = false
	table := open(t, o)
	if _, rejection := table.CreateOnSend(SendCreation{"T", wire.AutoCreateTopic, 4, false, account.None}); rejection == nil ||
		rejection.Code != wire.ResponseTopicNotExist {
		t.Errorf("got %v", rejection)
	}
	if got := config(t, table, wire.AutoCreateTopic).Perm; got != 6 {
		t.Errorf("the template has perm %d", got)
	}
}

func TestUpdatesMatchApache(t *testing.T) {
	notified := &recorder{}
	table := open(t, options(faultfs.New(), notified))
	topic := func(name string, attributes ...string) wire.TopicConfig {
		c := wire.TopicConfig{TopicName: name, ReadQueueNums: 4, WriteQueueNums: 4, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag,
			Attributes: map[string]string{}}
		for _, a := range attributes {
			key, value, _ := strings.Cut(a, "=")
			c.Attributes[key] = value
		}
		return c
	}
	cases := []struct {
		config wire.TopicConfig
		code   wire.ResponseCode
		remark string
		bumps  int64
	}{
		{topic("T1"), 0, "", 1},
		{topic("T1"), 0, "", 0},
		{topic("T1", "+message.type=FIFO"), 0, "", 1},
		{topic("T1"), 0, "", 0}, // no attribute changes
		{topic("T1", "-message.type"), 0, "", 1},
		{topic("T1", "-message.type"), 0, "", 0}, // as when a slave forwards the same change
		{topic("T3", "-message.type"), 1, "only add attribute is supported while creating topic. key: message.type", 0},
		{topic("T4", "+message.type=MIXED"), 29, "MIXED message type is not supported.", 0},
		{topic(wire.AutoCreateTopic), 29, "The topic[TBW102] is conflict with system topic.", 0},
		{topic("rmq_sys_foo"), 29, "The topic[rmq_sys_foo] is conflict with system topic.", 0},
		{topic("a b"), 29, "The specified topic: a b, contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$", 0},
		{topic("T5", "+queue.type=SimpleCQ"), 0, "", 1},
		{topic("T5", "+queue.type=BatchCQ"), 1, "attempt to update an unchangeable attribute. key: queue.type", 0},
		// Apache RocketMQ accepts these and uses a different storage.
		{topic("T6", "+cleanup.policy=COMPACTION", "+queue.type=BatchCQ"), 1,
			"attributes queue.type=BatchCQ and cleanup.policy=COMPACTION cannot be combined", 0},
	}
	for i, c := range cases {
		before := table.DataVersion()
		rejection := table.UpdateOrCreate(account.None, c.config)
		after := table.DataVersion()
		checkRejection(t, fmt.Sprint("case ", i), rejection, c.code, c.remark)
		if after.Counter-before.Counter != c.bumps {
			t.Errorf("case %d: the counter went from %d to %d", i, before.Counter, after.Counter)
		}
		if c.remark != "" && c.config.TopicName == "T6" && table.Find("T6") != nil {
			t.Errorf("case %d: a rejected topic exists", i)
		}
	}
	if !slices.IsSorted(notified.counters) {
		t.Errorf("registrations out of order: %v", notified.counters)
	}
}

func TestListUpdateIsAtomic(t *testing.T) {
	table := open(t, options(faultfs.New(), nil))
	list := []wire.TopicConfig{{TopicName: "L1", ReadQueueNums: 2, WriteQueueNums: 2, Perm: 6}, {TopicName: "L 2"}}
	if rejection := table.UpdateOrCreateAll(account.None, list); rejection == nil || table.Find("L1") != nil {
		t.Errorf("%v, L1 there: %v", rejection, table.Find("L1") != nil)
	}
	list[1].TopicName = "L2"
	before := table.DataVersion().Counter
	if rejection := table.UpdateOrCreateAll(account.None, list); rejection != nil || table.Find("L2") == nil ||
		table.DataVersion().Counter != before+1 {
		t.Errorf("%v, L2 there: %v", rejection, table.Find("L2") != nil)
	}
}

func TestDeleting(t *testing.T) {
	notified := &recorder{}
	table := open(t, options(faultfs.New(), notified))
	table.CreateOnSend(SendCreation{"T", wire.AutoCreateTopic, 4, false, account.None})
	for name, remark := range map[string]string{"": "The specified topic is blank.",
		wire.AutoCreateTopic: "The topic[TBW102] is conflict with system topic.", "unknown": "", "T": ""} {
		rejection := table.Delete(name)
		checkRejection(t, "deletion of "+name, rejection, 29, remark)
	}
	if table.Find("T") != nil || notified.knows("T") {
		t.Error("T is still there")
	}
}

func TestRetryTopicsFollowTheirGroup(t *testing.T) {
	table := open(t, options(faultfs.New(), nil))
	topic, rejection := table.CreateRetryTopic(account.None, "g", 3, false, true)
	testutil.Equal(t, "rejection", rejection, nil)
	testutil.Equal(t, "name", topic.Name(), "%RETRY%g")
	testutil.Equal(t, "read queues", topic.Config().ReadQueueNums, 3)
	testutil.Equal(t, "system flag", topic.Config().TopicSysFlag, 2)
	testutil.Equal(t, "permission", topic.Config().Perm, 6)
	version := table.Version()
	again, _ := table.CreateRetryTopic(account.None, "g", 2, false, false)
	if again != topic || table.Version() != version || again.Config().ReadQueueNums != 3 {
		t.Error("an existing retry topic was changed")
	}
	if again, _ = table.CreateRetryTopic(account.None, "g", 5, true, false); !again.Config().Order || again.Config().ReadQueueNums != 5 {
		t.Errorf("the order flag and the queue count do not follow: %+v", again.Config())
	}
	if topic, rejection := table.CreateRetryTopic(account.None, strings.Repeat("g", 249), 1, false, false); topic != nil ||
		rejection == nil {
		t.Error("an overlong name was accepted")
	}
}

func TestApacheFilesLoad(t *testing.T) {
	for _, version := range []string{"5.5.0", "4.9.4"} {
		data, err := os.ReadFile(filepath.Join("testdata", "topics-"+version+".json"))
		testutil.Must(t, err)
		x := faultfs.New()
		testutil.Must(t, sysio.AtomicWriteFile(x, "topics.json", data, false))
		table := open(t, options(x, nil))
		var file struct {
			DataVersion      wire.DataVersion            `json:"dataVersion"`
			TopicConfigTable map[string]wire.TopicConfig `json:"topicConfigTable"`
		}
		testutil.Must(t, json.Unmarshal(data, &file))
		if table.DataVersion() != file.DataVersion {
			t.Errorf("%s: version %v, want %v", version, table.DataVersion(), file.DataVersion)
		}
		for name, want := range file.TopicConfigTable {
			got := config(t, table, name)
			if want.Attributes == nil {
				want.Attributes = map[string]string{}
			}
			if !equalConfigs(&got, &want) {
				t.Errorf("%s: %s is %+v, want %+v", version, name, got, want)
			}
		}
		if table.Find(OpHalfTopic) == nil {
			t.Errorf("%s: no %s", version, OpHalfTopic)
		}
		testutil.Must(t, table.Save())
		second := open(t, options(x, nil))
		a, _ := table.Configs()
		b, _ := second.Configs()
		if !slices.EqualFunc(a, b, func(a, b wire.TopicConfig) bool { return equalConfigs(&a, &b) }) ||
			second.DataVersion() != table.DataVersion() {
			t.Errorf("%s: the table differs after a save and load", version)
		}
	}
}

func TestUnknownMembersOfTheFileSurvive(t *testing.T) {
	x := faultfs.New()
	testutil.Must(t, sysio.AtomicWriteFile(x, "topics.json", []byte(`{"future":{"a":[1]},"dataVersion":{"counter":5,"timestamp":7},`+
		`"topicConfigTable":{"T":{"perm":"6","colour":"red","writeQueueNums":3}}}`), false))
	table := open(t, options(x, nil))
	if got := config(t, table, "T"); got.WriteQueueNums != 3 || got.ReadQueueNums != 16 || got.Perm != 6 ||
		got.TopicFilterType != wire.TopicFilterSingleTag {
		t.Errorf("%+v", got)
	}
	if rejection := table.UpdateOrCreate(account.None, wire.TopicConfig{TopicName: "T", Perm: 4, ReadQueueNums: 3,
		WriteQueueNums: 3}); rejection != nil {
		t.Fatal(rejection)
	}
	testutil.Must(t, table.Save())
	data, err := sysio.ReadFile(x, "topics.json")
	testutil.Must(t, err)
	var file struct {
		Future           json.RawMessage                       `json:"future"`
		TopicConfigTable map[string]map[string]json.RawMessage `json:"topicConfigTable"`
	}
	testutil.Must(t, json.Unmarshal(data, &file))
	if string(file.TopicConfigTable["T"]["colour"]) != `"red"` || string(file.TopicConfigTable["T"]["perm"]) != "4" ||
		!strings.Contains(string(file.Future), "1") {
		t.Errorf("%s", data)
	}
}

func TestTopicsWithAnotherStorageStopTheStart(t *testing.T) {
	x := faultfs.New()
	text := `{"topicConfigTable":{"T":{"topicName":"T","attributes":{"queue.type":"BatchCQ","cleanup.policy":"COMPACTION"}}}}`
	testutil.Must(t, sysio.AtomicWriteFile(x, "topics.json", []byte(text), false))
	if _, err := Open(options(x, nil)); err == nil ||
		!strings.Contains(err.Error(), "topics.json: topic T: attributes queue.type=BatchCQ and") {
		t.Errorf("got %v", err)
	}
	if data, _ := sysio.ReadFile(x, "topics.json"); string(data) != text {
		t.Error("the file was changed")
	}
}

func TestRoutesPromiseNoMoreThanTheBroker(t *testing.T) {
	notified := &recorder{}
	o := options(faultfs.New(), notified)
	o.Settings.Permission = 4
	table := open(t, o)
	topic, _ := table.CreateOnSend(SendCreation{"T", wire.AutoCreateTopic, 4, false, account.None})
	if notified.perms["T"] != 4 || topic.Config().Perm != 6 {
		t.Errorf("registered %d, stored %d", notified.perms["T"], topic.Config().Perm)
	}
	configs, _ := table.Configs()
	for _, c := range configs {
		if c.Perm&PermWrite != 0 {
			t.Errorf("%s is registered writable", c.TopicName)
		}
	}
}

// An acknowledged creation survives kill -9 and power cuts at every step.
func TestCreatedTopicsSurviveCrashes(t *testing.T) {
	for seed := range uint64(2) {
		x := faultfs.New()
		r := rand.New(rand.NewPCG(seed, 2))
		table := open(t, options(x, nil))
		completed := 0
		check := func(y *faultfs.FS) {
			after := open(t, options(y, nil))
			for i := range completed {
				if after.Find(fmt.Sprintf("T%d", i)) == nil {
					t.Fatalf("seed %d: acknowledged topic T%d was lost", seed, i)
				}
			}
		}
		x.Observe(func(faultfs.Event) { check(x.Kill()); check(x.PowerCut(r)) })
		for range 4 {
			if _, rejection := table.CreateOnSend(SendCreation{fmt.Sprintf("T%d", completed), wire.AutoCreateTopic, 4,
				false, account.None}); rejection != nil {
				t.Fatal(rejection)
			}
			completed++
		}
		x.Observe(nil)
	}
}

func TestFullDiskDoesNotStopCreation(t *testing.T) {
	x := faultfs.New()
	table := open(t, options(x, nil))
	lift := x.Inject(faultfs.Fault{Op: faultfs.OpWrite, Err: syscall.ENOSPC})
	if topic, rejection := table.CreateOnSend(SendCreation{"T", wire.AutoCreateTopic, 4, false, account.None}); topic == nil {
		t.Fatal(rejection)
	}
	if err := table.Save(); !sysio.IsNoSpace(err) {
		t.Errorf("got %v", err)
	}
	lift()
	testutil.Must(t, table.Save())
	if open(t, options(x, nil)).Find("T") == nil {
		t.Error("T is not in the file")
	}
}

func TestLookupsAllocateNothing(t *testing.T) {
	table := open(t, options(faultfs.New(), nil))
	name := []byte(BenchmarkTopic)
	table.Lookup(name).Queue(7)
	if n := testing.AllocsPerRun(1000, func() {
		topic := table.Lookup(name)
		switch {
		case topic.Queue(7) == nil:
			t.Fatal("queue 7 is missing")
		case topic.Config().Perm != 6:
			t.Fatalf("permission %d, want 6", topic.Config().Perm)
		case topic.SendForbidden():
			t.Fatal("sends are forbidden")
		case table.Version() == 0:
			t.Fatal("the table has no version")
		case CheckName("abc") != nil:
			t.Fatal("the name abc is rejected")
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestQueueHandlesAreCached(t *testing.T) {
	o := options(faultfs.New(), nil)
	queues := &fakeQueues{}
	o.Queues = queues
	topic := open(t, o).Find(BenchmarkTopic)
	first := topic.Queue(1023)
	for range 10 {
		if topic.Queue(1023) != first || topic.Queue(0) == nil || topic.Queue(0) == first {
			t.Fatal("another handle")
		}
	}
	if queues.calls != 2 {
		t.Errorf("the store was called %d times", queues.calls)
	}
	far := topic.Queue(1 << 30)
	if topic.Queue(-1) != nil || far == nil || topic.Queue(1<<30) != far {
		t.Error("ids at the edges")
	}
	if known := topic.queues.Load(); len(*known) > cachedQueuesMax {
		t.Errorf("%d handles are kept", len(*known))
	}
	for range 2 { // a topic that uses all its queues caches them all
		queues.calls = 0
		for id := range message.QueueID(3 * cachedQueuesMax) {
			topic.Queue(id)
		}
	}
	if queues.calls != 0 {
		t.Errorf("the store was called %d times for known queues", queues.calls)
	}
}

// Concurrent sends, lookups and updates create each topic once and register every change in order.
func TestConcurrentCreation(t *testing.T) {
	notified := &recorder{}
	x := faultfs.New()
	table := open(t, options(x, notified))
	const names, senders = 20, 8
	var wg sync.WaitGroup
	for range senders {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for i := range names {
				name := fmt.Sprintf("C%d", i)
				topic, rejection := table.CreateOnSend(SendCreation{name, wire.AutoCreateTopic, 4, false, account.None})
				if rejection != nil || table.Find(name) != topic || topic.Queue(message.QueueID(i%4)) == nil {
					t.Errorf("%s: %v", name, rejection)
				}
				if !notified.knows(name) {
					t.Errorf("%s was returned before it was registered", name)
				}
				if rejection := table.UpdateOrCreate(account.None, wire.TopicConfig{TopicName: "A", ReadQueueNums: int32(i),
					WriteQueueNums: 1,
					Perm:           6}); rejection != nil {
					t.Error(rejection)
				}
			}
		}()
	}
	wg.Wait()
	for i, counter := range notified.counters {
		if counter != int64(i+1) {
			t.Fatalf("registration %d has counter %d", i, counter)
		}
	}
	testutil.Must(t, table.Save())
	after := open(t, options(x.PowerCut(nil), nil))
	if after.Count() != table.Count() || after.DataVersion() != table.DataVersion() {
		t.Errorf("%d topics at %v in the file, %d at %v in the table",
			after.Count(), after.DataVersion(), table.Count(), table.DataVersion())
	}
}

func TestPagesCoverTheTable(t *testing.T) {
	table := open(t, options(faultfs.New(), nil))
	all, total, _ := table.Page(0, 0)
	if len(all) != total || total != table.Count() {
		t.Fatalf("%d of %d", len(all), total)
	}
	var paged []string
	for from := 0; from < total; from += 4 {
		page, _, _ := table.Page(from, 4)
		for _, c := range page {
			paged = append(paged, c.TopicName)
		}
	}
	if len(paged) != total || !slices.IsSorted(paged) {
		t.Errorf("pages have %d topics", len(paged))
	}
	if page, _, _ := table.Page(1<<30, 5); len(page) != 0 {
		t.Errorf("%d topics past the end", len(page))
	}
}

// checkRejection expects no rejection if remark is empty.
func checkRejection(t *testing.T, what string, got *wire.Error, code wire.ResponseCode, remark string) {
	t.Helper()
	switch {
	case remark == "":
		testutil.Equal(t, what+": rejection", got, nil)
	case got == nil:
		t.Errorf("%s is accepted, want the rejection %q", what, remark)
	default:
		testutil.Equal(t, what+": code", got.Code, code)
		testutil.Equal(t, what+": remark", got.Remark, remark)
	}
}
