package catalog

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"testing"

	"peregrine/internal/testutil"
)

// ofTwo returns a catalog with the members a and b.
func ofTwo(t testing.TB) *Catalog {
	c := New("id", "a")
	testutil.Must(t, c.change(Change{Broker: "a", Join: true}))
	testutil.Must(t, c.change(Change{Broker: "b", Join: true}))
	return c
}

// change applies a change whose sender is up to date.
func (c *Catalog) change(change Change) error {
	change.ID = c.ID
	change.Base = c.Version
	return c.Apply(&change, c.Bytes())
}

func (c *Catalog) write(broker string, op Op, key Key, value string) error {
	return c.change(Change{Broker: broker, Writes: []Write{{Op: op, Key: key, Value: []byte(value)}}})
}

func TestALateDeletionFailsEvenAfterAWriteThatChangedNothing(t *testing.T) {
	c := ofTwo(t)
	testutil.Must(t, c.write("a", Put, "topic/T", "v"))
	late := Change{Broker: "a", ID: c.ID, Base: c.Version, Writes: []Write{{Op: Delete, Key: "group/G"}, {Op: Delete, Key: "topic/T"}}}
	testutil.Must(t, c.write("a", Hold, "topic/T", "v"))
	if c.Changed != late.Base {
		t.Error("the repetition would wake the readers")
	}
	if err := c.Apply(&late, 0); !errors.Is(err, ErrConflict) || !c.Get("topic/T").Exists() || c.Get("group/G").Deleted != 0 {
		t.Errorf("got %v and %+v", err, c.Snapshot())
	}
}

func TestATopicIsCreatedAgainOnlyWhenAllHaveDeletedIt(t *testing.T) {
	c := ofTwo(t)
	testutil.Must(t, c.write("a", Delete, "topic/T", ""))
	deleted := c.Version
	testutil.Must(t, c.change(Change{Broker: "a", Applied: deleted}))
	if err := c.write("a", Put, "topic/T", "v"); !errors.Is(err, ErrConflict) {
		t.Fatalf("got %v", err)
	}
	c.Leave("b")
	testutil.Must(t, c.write("a", Put, "topic/T", "v"))
	if item := c.Get("topic/T"); item.Deleted != deleted {
		t.Errorf("the deletion is forgotten: %+v", item)
	}
}

func TestADefinitionEndsWithItsLastHolder(t *testing.T) {
	c := ofTwo(t)
	testutil.Must(t, c.write("a", Put, "topic/T", "first"))
	testutil.Must(t, c.write("b", Import, "topic/T", "other"))
	testutil.Must(t, c.write("a", Release, "topic/T", ""))
	if item := c.Get("topic/T"); string(item.Value) != "first" {
		t.Errorf("with b left: %+v", item)
	}
	c.Leave("b")
	if item := c.Get("topic/T"); item.Exists() || item.Deleted != 0 {
		t.Errorf("without a holder: %+v", item)
	}
}

func TestRemovalsStayUntilAllHaveThem(t *testing.T) {
	c := ofTwo(t)
	testutil.Must(t, c.write("a", Put, "user/fired", ""))
	churn := func(prefix string) {
		for i := range forgetAfter {
			testutil.Must(t, c.write("a", Delete, Group.Key(fmt.Sprint(prefix, i)), ""))
			testutil.Must(t, c.change(Change{Broker: "a", Applied: c.Version}))
		}
	}
	churn("early")
	read := 0
	for page := (Page{More: true}); page.More; read += len(page.Items) {
		page = c.Read(Query{Broker: "b", ID: c.ID, After: page.Version})
	}
	if read != forgetAfter+1 {
		t.Errorf("b has read %d removals", read)
	}
	testutil.Must(t, c.change(Change{Broker: "b", Applied: c.Version}))
	churn("late")
	testutil.Must(t, c.write("a", Import, "user/fired", "v"))
	if c.Get("group/early0").Version != 0 || c.Get("group/late0").Version == 0 || c.Get("user/fired").Exists() {
		t.Errorf("got %+v, %+v and %+v", c.Get("group/early0"), c.Get("group/late0"), c.Get("user/fired"))
	}
}

func TestTenantsCannotFillTheCatalog(t *testing.T) {
	c := ofTwo(t)
	try := func(isTenant bool, value string, used int) error {
		writes := []Write{{Op: Put, Key: "group/G", Value: []byte(value)}}
		return c.Apply(&Change{Broker: "a", ID: c.ID, Base: c.Version, Tenant: isTenant, Writes: writes}, used)
	}
	if try(true, "v", tenantBytesMax) != errFull || try(false, "v", BytesMax) != errFull {
		t.Error("a limit is not applied")
	}
	testutil.Must(t, try(false, "v", tenantBytesMax))
	testutil.Must(t, try(true, "", BytesMax))
}

// FuzzChanges requires that a controller which is restored from a snapshot has the same state.
func FuzzChanges(f *testing.F) {
	f.Add([]byte(`[{"broker":"a","id":"id","base":2,"writes":[{"op":"put","key":"topic/T","value":"dg=="},{"op":"purge","key":"group/G"}]},
		{"broker":"a","id":"id","base":4,"join":true}]`))
	f.Fuzz(func(t *testing.T, input []byte) {
		var changes []Change
		_ = json.Unmarshal(input, &changes)
		c := ofTwo(t)
		for _, change := range changes {
			if change.Check() == nil {
				_ = c.Apply(&change, c.Bytes())
			}
		}
		encoded, _ := json.Marshal(c.Snapshot())
		var saved Snapshot
		testutil.Must(t, json.Unmarshal(encoded, &saved))
		restored, err := saved.Restore()
		testutil.Must(t, err)
		again, _ := json.Marshal(restored.Snapshot())
		if string(again) != string(encoded) || restored.bytes != c.bytes || !reflect.DeepEqual(restored.head, c.head) {
			t.Errorf("%d bytes in %s became %d in %s", c.bytes, encoded, restored.bytes, again)
		}
	})
}
