package controller

import (
	"io"
	"reflect"
	"testing"

	"peregrine/internal/catalog"
	"peregrine/internal/testutil"
)

func TestTheCatalogIsInASnapshotAndEndsWithItsLastMember(t *testing.T) {
	s := newState()
	write := catalog.Write{Op: catalog.Put, Key: "user/u", Value: []byte("sealed")}
	for _, c := range []command{
		applyID("a", 1, "h:1"), applyID("b", 1, "h:2"),
		{Op: opCatalog, Catalog: &catalog.Change{Broker: "a", ID: "id", Join: true}},
		{Op: opCatalog, Catalog: &catalog.Change{Broker: "b", ID: "id", Join: true}},
		{Op: opCatalog, Catalog: &catalog.Change{Broker: "a", ID: "id", Writes: []catalog.Write{write}}},
		{Op: opElect, Name: "b", Alive: []int64{1}, LeavesCatalog: true},
	} {
		if r := s.run(c); r.err != nil {
			t.Fatal(r.err)
		}
	}
	var sink memorySink
	taken, _ := s.Snapshot()
	testutil.Must(t, taken.Persist(&sink))
	s = newState()
	testutil.Must(t, s.Restore(io.NopCloser(&sink.data)))

	q := catalog.Query{Broker: "b", ID: "id"}
	want := catalog.Status{Members: []string{"a"}, Others: []string{"b"}}
	if page := s.readCatalog(q); len(page.Items) != 1 || !reflect.DeepEqual(page.Status, want) {
		t.Errorf("after a restore: %+v", page)
	}
	if page := s.readCatalog(q); page.Outside != page.Version {
		t.Errorf("b has served outside the catalog since version %d, and is told %d", page.Version, page.Outside)
	}
	s.run(command{Op: opClean, Name: "a"})
	if page := s.readCatalog(q); page.ID != "" {
		t.Errorf("without a member: %+v", page)
	}
}
