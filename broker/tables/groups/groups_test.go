package groups

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"

	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func options(fsys sysio.FS) Options {
	return Options{FS: fsys, Path: "subscriptionGroup.json", Logger: slog.New(slog.DiscardHandler), AutoCreate: true,
		AutoCreateSystem: true,
		Now:              func() message.Millis { return 1_700_000_000_000 }}
}

func open(t *testing.T, o Options) *Table {
	t.Helper()
	o.Log = statelogtest.New(t)
	table, err := Open(o)
	testutil.Must(t, err)
	return table
}

func TestFreshBrokerHasTheSystemGroups(t *testing.T) {
	table := open(t, options(faultfs.New()))
	for _, name := range wire.PredefinedGroups() {
		if g := table.Find(name); g == nil || !g.Config().ConsumeBroadcastEnable || !g.Config().ConsumeEnable ||
			g.Config().RetryMaxTimes != 16 {
			t.Errorf("%s: %v", name, g)
		}
	}
	if table.Count() != 8 {
		t.Errorf("%d groups", table.Count())
	}
}

func TestAutoCreation(t *testing.T) {
	o := options(faultfs.New())
	table := open(t, o)
	before := table.DataVersion().Counter
	g := table.LookupOrCreate(account.None, "g")
	if g == nil || table.LookupOrCreate(account.None, "g") != g || table.Lookup([]byte("g")) != g ||
		table.DataVersion().Counter != before+1 {
		t.Fatalf("%v, counter %d", g, table.DataVersion().Counter)
	}
	for _, bad := range []string{"", " ", "a b", "a.b", strings.Repeat("x", 121)} {
		if table.LookupOrCreate(account.None, bad) != nil {
			t.Errorf("%.20q was created", bad)
		}
	}
	if table.LookupOrCreate(account.None, strings.Repeat("x", 120)) == nil {
		t.Error("a name of 120 characters was rejected")
	}
	o = options(faultfs.New())
	o.AutoCreate = false
	table = open(t, o)
	if table.LookupOrCreate(account.None, "g") != nil || table.LookupOrCreate(account.None, "CID_RMQ_SYS_X") == nil {
		t.Error("auto-creation is off, except for the system's groups")
	}
}

// The expected remarks were captured from Apache RocketMQ 5.5.0.
func TestUpdateErrorsMatchApache(t *testing.T) {
	table := open(t, options(faultfs.New()))
	long := strings.Repeat("x", 121)
	cases := []struct {
		name       string
		attributes map[string]string
		code       wire.ResponseCode
		remark     string
	}{
		{"g", nil, 0, ""},
		{"G 5", nil, 29, "The specified group: G 5, contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"},
		{long, nil, 29, "The specified group: " + long + ", is longer than group max length: 120"},
		{"", nil, 29, "The specified group is blank."},
		{"g", map[string]string{"+priority.factor": "50"}, 0, ""},
		{"g", map[string]string{"+bad": "50"}, 1, "unsupported key: bad"},
		{"g", map[string]string{"priority.factor": "50"}, 1, "wrong format key: riority.factor"},
		{"g", map[string]string{"-priority.factor": ""}, 0, ""},
		{"TOOLS_CONSUMER", nil, 0, ""},
	}
	for i, c := range cases {
		config := wire.NewSubscriptionGroupConfig(c.name)
		config.Attributes = c.attributes
		rejection := table.Update(account.None, config)
		switch {
		case c.remark == "":
			testutil.Equal(t, fmt.Sprint("rejection of case ", i), rejection, nil)
		case rejection == nil:
			t.Errorf("case %d is accepted, want the rejection %q", i, c.remark)
		default:
			testutil.Equal(t, fmt.Sprint("code of case ", i), rejection.Code, c.code)
			testutil.Equal(t, fmt.Sprint("remark of case ", i), rejection.Remark, c.remark)
		}
	}
}

func TestEqualUpdateChangesNothing(t *testing.T) {
	table := open(t, options(faultfs.New()))
	config := wire.NewSubscriptionGroupConfig("g")
	config.RetryQueueNums = 3
	table.Update(account.None, config)
	version := table.DataVersion()
	table.Update(account.None, config)
	if table.DataVersion() != version || table.Find("g").Config().RetryQueueNums != 3 {
		t.Errorf("version %v, then %v", version, table.DataVersion())
	}
}

func TestListUpdateIsAtomic(t *testing.T) {
	table := open(t, options(faultfs.New()))
	if rejection := table.UpdateAll(account.None, []wire.SubscriptionGroupConfig{wire.NewSubscriptionGroupConfig("a"),
		wire.NewSubscriptionGroupConfig("b c")}); rejection == nil || table.Find("a") != nil {
		t.Errorf("%v", rejection)
	}
	if rejection := table.UpdateAll(account.None, []wire.SubscriptionGroupConfig{wire.NewSubscriptionGroupConfig("a"),
		wire.NewSubscriptionGroupConfig("b")}); rejection != nil || table.Find("b") == nil {
		t.Errorf("%v", rejection)
	}
}

func TestForbiddenTopics(t *testing.T) {
	x := faultfs.New()
	table := open(t, options(x))
	group := []byte("g")
	if table.ReadForbidden(group, "t") {
		t.Error("forbidden from the start")
	}
	table.SetReadForbidden(account.None, "g", "t", true)
	if !table.ReadForbidden(group, "t") || table.ReadForbidden(group, "u") || table.ReadForbidden([]byte("h"), "t") {
		t.Error("the wrong pairs are forbidden")
	}
	testutil.Must(t, table.Save())
	if after := open(t, options(x.PowerCut(nil))); !after.ReadForbidden(group, "t") {
		t.Error("forgotten by a restart")
	}
	data, err := sysio.ReadFile(x, "subscriptionGroup.json")
	testutil.Must(t, err)
	var file struct {
		ForbiddenTable map[string]map[string]int
	}
	testutil.Must(t, json.Unmarshal(data, &file))
	if file.ForbiddenTable["g"]["t"] != 4 {
		t.Errorf("the file has %v", file.ForbiddenTable)
	}
	if n := testing.AllocsPerRun(100, func() {
		if !table.ReadForbidden(group, "t") || table.Lookup(group) != nil {
			t.Fatal("wrong response")
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
	table.SetReadForbidden(account.None, "g", "t", false)
	if table.ReadForbidden(group, "t") || len(table.forbidden) != 0 || table.forbiddenPairs != 0 {
		t.Error("still forbidden")
	}
}

func TestDeleteClearsForbiddenTopics(t *testing.T) {
	x := faultfs.New()
	table := open(t, options(x))
	table.LookupOrCreate(account.None, "g")
	table.SetReadForbidden(account.None, "g", "t", true)
	table.Delete("g")
	table.Delete("unknown")
	if table.Find("g") != nil || table.ReadForbidden([]byte("g"), "t") {
		t.Error("g is still there")
	}
	if after := open(t, options(x.PowerCut(nil))); after.Find("g") != nil {
		t.Error("g is back after a restart")
	}
}

func TestApacheFilesLoad(t *testing.T) {
	for _, version := range []string{"5.5.0", "4.9.4"} {
		data, err := os.ReadFile(filepath.Join("testdata", "subscriptionGroup-"+version+".json"))
		testutil.Must(t, err)
		x := faultfs.New()
		testutil.Must(t, sysio.AtomicWriteFile(x, "subscriptionGroup.json", data, false))
		table := open(t, options(x))
		var file struct {
			DataVersion            wire.DataVersion
			SubscriptionGroupTable map[string]json.RawMessage
		}
		testutil.Must(t, json.Unmarshal(data, &file))
		if table.DataVersion() != file.DataVersion {
			t.Errorf("%s: version %v, want %v", version, table.DataVersion(), file.DataVersion)
		}
		longest := 0
		for name, raw := range file.SubscriptionGroupTable {
			want := wire.NewSubscriptionGroupConfig(name)
			want.Attributes = map[string]string{}
			testutil.Must(t, json.Unmarshal(raw, &want))
			g := table.Find(name)
			if g == nil || !reflect.DeepEqual(*g.Config(), want) {
				t.Errorf("%s: %s is %+v, want %+v", version, name, g, want)
			}
			longest = max(longest, len(name))
		}
		if longest <= NameBytesMax {
			t.Errorf("%s: the file has no group with a name that is too long for a new one", version)
		}
		table.LookupOrCreate(account.None, "another")
		testutil.Must(t, table.Save())
		second := open(t, options(x))
		if second.Count() != table.Count() || second.DataVersion() != table.DataVersion() {
			t.Errorf("%s: the table differs after a save and load", version)
		}
	}
}

func TestExistingLongNameCanBeUpdated(t *testing.T) {
	x := faultfs.New()
	long := strings.Repeat("g", 160)
	testutil.Must(t, sysio.AtomicWriteFile(x,
		"subscriptionGroup.json", []byte(`{"subscriptionGroupTable":{"`+long+`":{"groupName":"`+long+`","newer":1}}}`), false))
	table := open(t, options(x))
	config := wire.NewSubscriptionGroupConfig(long)
	config.RetryMaxTimes = 3
	if rejection := table.Update(account.None, config); rejection != nil {
		t.Fatal(rejection)
	}
	testutil.Must(t, table.Save())
	data, err := sysio.ReadFile(x, "subscriptionGroup.json")
	testutil.Must(t, err)
	if !strings.Contains(string(data), `"newer":1`) || !strings.Contains(string(data), `"retryMaxTimes":3`) {
		t.Errorf("%s", data)
	}
}

func TestSavedGroupsSurvivePowerCut(t *testing.T) {
	for seed := range uint64(5) {
		x := faultfs.New()
		r := rand.New(rand.NewPCG(seed, 4))
		table := open(t, options(x))
		for i := range 3 {
			if rejection := table.Update(account.None, wire.NewSubscriptionGroupConfig(fmt.Sprint("g", i))); rejection != nil {
				t.Fatal(rejection)
			}
			testutil.Must(t, table.Save())
			after := open(t, options(x.PowerCut(r)))
			for j := range i + 1 {
				if after.Find(fmt.Sprint("g", j)) == nil {
					t.Fatalf("seed %d: saved group g%d was lost", seed, j)
				}
			}
		}
	}
}

func TestConcurrentUse(t *testing.T) {
	table := open(t, options(faultfs.New()))
	var wg sync.WaitGroup
	for w := range 6 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for i := range 40 {
				name := fmt.Sprint("g", i)
				if g := table.LookupOrCreate(account.None, name); g == nil {
					t.Errorf("%s was not created", name)
				}
				table.SetReadForbidden(account.None, name, "t", w%2 == 0)
				table.ReadForbidden([]byte(name), "t")
				if err := table.Save(); err != nil {
					t.Error(err)
				}
			}
		}()
	}
	wg.Wait()
	if table.Count() != 48 {
		t.Errorf("%d groups", table.Count())
	}
}

func TestPagesCoverTheTable(t *testing.T) {
	table := open(t, options(faultfs.New()))
	table.LookupOrCreate(account.None, "zz")
	table.SetReadForbidden(account.None, "zz", "t", true)
	all, forbidden, total, _ := table.Page(0, 0)
	if len(all) != total || total != 9 || len(forbidden) != 1 {
		t.Errorf("%d of %d, forbidden %v", len(all), total, forbidden)
	}
	var names []string
	for from := 0; from < total; from += 2 {
		page, forbidden, _, _ := table.Page(from, 2)
		for _, g := range page {
			names = append(names, g.GroupName)
		}
		if (len(forbidden) > 0) != (page[len(page)-1].GroupName == "zz") {
			t.Errorf("page at %d has %v", from, forbidden)
		}
	}
	if len(names) != total || !slices.IsSorted(names) {
		t.Errorf("%v", names)
	}
}
