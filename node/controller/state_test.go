package controller

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"peregrine/wire"
)

func newState() *state { return &state{groups: map[string]*group{}, changed: func() {}} }

func (s *state) run(c command) result {
	data, _ := json.Marshal(c)
	return s.Apply(&raft.Log{Data: data}).(result)
}

type memorySink struct {
	raft.DiscardSnapshotSink
	data bytes.Buffer
}

func (m *memorySink) Write(b []byte) (int, error) { return m.data.Write(b) }

func applyID(name string, id int64, addr string) command {
	return command{Op: opApplyID, Cluster: "c", Name: name, ID: id, Replica: replica{CheckCode: fmt.Sprint(addr, ";", id)}}
}

// The model is a group of brokers whose commands are delayed, repeated and reordered. Masters
// acknowledge messages once the union of their old and requested sets has them. Whatever the order,
// each member of the set must have every acknowledged message.
func TestModelNoMasterLacksAnAcknowledgedMessage(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s, restored := newState(), newState()
		var network []command
		var waitFor []int64 // of the present master
		acknowledged, has := 0, map[int64]int{}
		ids := rapid.SliceOfNDistinct(rapid.Int64Range(1, 4), 0, 4, rapid.ID)
		deliver := func(c command) {
			before := s.get("a")
			frozen, _ := json.Marshal(before)
			r := s.run(c)
			if again := restored.run(c); !reflect.DeepEqual(r, again) {
				t.Fatalf("%+v gave %+v, but after a snapshot %+v", c, r, again)
			}
			g := s.get("a")
			if now, _ := json.Marshal(before); !bytes.Equal(now, frozen) || r.err != nil && g != before {
				t.Fatalf("%+v changed the old state", c)
			}
			if before == nil {
				return
			}
			if g.Master != 0 && !g.member(g.Master) || slices.ContainsFunc(g.Set, func(id int64) bool { return has[id] < acknowledged }) {
				t.Fatalf("after %+v, the replicas have %v of %d messages: %+v", c, has, acknowledged, g)
			}
			switch {
			case g.MasterEpoch < before.MasterEpoch || g.SetEpoch < before.SetEpoch:
				t.Fatalf("%+v has lowered an epoch, from %+v to %+v", c, before, g)
			case g.Master != before.Master && g.MasterEpoch == before.MasterEpoch:
				t.Fatalf("%+v has changed the master without a new epoch, from %+v to %+v", c, before, g)
			case !slices.Equal(g.Set, before.Set) && g.SetEpoch == before.SetEpoch:
				t.Fatalf("%+v has changed the SyncStateSet without a new epoch, from %+v to %+v", c, before, g)
			}
			if g.SetEpoch != before.SetEpoch { // which fences every request on its way
				waitFor = slices.Clone(g.Set)
			}
		}
		for id := range int64(4) {
			deliver(applyID("a", id+1, "h:1"))
		}
		deliver(command{Op: opElect, Name: "a", Alive: []int64{1}})
		t.Repeat(map[string]func(*rapid.T){
			"elect": func(t *rapid.T) {
				network = append(network, command{Op: opElect, Name: "a", MasterEpoch: s.get("a").MasterEpoch, Alive: ids.Draw(t, "alive"),
					ID: rapid.Int64Range(0, 4).Draw(t, "designated"), IDs: ids.Draw(t, "healthy"),
					SetMin: rapid.IntRange(0, 3).Draw(t, "minimum")})
			},
			"alter": func(t *rapid.T) {
				g, set := s.get("a"), ids.Draw(t, "set")
				for _, id := range set {
					has[id] = acknowledged // it has caught up
				}
				waitFor = append(waitFor, set...)
				network = append(network, command{Op: opAlter, Name: "a", ID: g.Master, MasterEpoch: g.MasterEpoch, SetEpoch: g.SetEpoch,
					IDs: append(set, g.Master), Alive: set})
			},
			"restart": func(t *rapid.T) {
				deliver(command{Op: opRegister, Name: "a", ID: rapid.Int64Range(2, 5).Draw(t, "id")})
			},
			"deliver": func(t *rapid.T) {
				for range min(len(network), 3) {
					deliver(network[len(network)-1-rapid.IntRange(0, len(network)-1).Draw(t, "age")])
				}
			},
			"send": func(*rapid.T) {
				if s.get("a").Master != 0 {
					acknowledged++
					for _, id := range waitFor {
						has[id] = acknowledged
					}
				}
			},
			"snapshot": func(t *rapid.T) {
				var sink memorySink
				snapshot, _ := s.Snapshot()
				restored = newState()
				if err := snapshot.Persist(&sink); err != nil || restored.Restore(io.NopCloser(&sink.data)) != nil {
					t.Fatal("cannot restore the snapshot")
				}
			},
		})
	})
}

func TestCommands(t *testing.T) {
	s := newState()
	alter := func(master int64, masterEpoch, setEpoch int32, set ...int64) command {
		return command{Op: opAlter, Name: "a", ID: master, MasterEpoch: masterEpoch, SetEpoch: setEpoch, IDs: set, Alive: []int64{2}}
	}
	elect := func(epoch int32, designated int64, alive ...int64) command {
		return command{Op: opElect, Name: "a", MasterEpoch: epoch, ID: designated, Alive: alive, LogEpoch: 6}
	}
	for i, step := range []struct {
		command
		code wire.ResponseCode
		want string // master, its epoch, set, its epoch
	}{
		{elect(0, 0, 1), 2010, ""},
		{applyID("a", 1, "h:1"), 0, "0 0 [] 0"},
		{applyID("a", 1, "h:1"), 0, ""},
		{applyID("a", 1, "h:2"), 2014, ""},
		{applyID("a", 2, "h:2"), 0, ""},
		{applyID("a", 3, "h:3"), 0, ""},
		{applyID("a", 1<<40, "h:4"), 2014, ""},
		{command{Op: opRegister, Cluster: "other", Name: "a", ID: 1}, 2005, ""},
		{elect(0, 0, 1, 2), 2012, ""}, // the logs have a history that the controller does not know
		{elect(0, 1, 2, 1), 0, "1 7 [1] 1"},
		{alter(2, 7, 1, 1, 2), 2002, ""},
		{alter(1, 6, 1, 1, 2), 2000, ""},
		{alter(1, 7, 0, 1, 2), 2001, ""},
		{alter(1, 7, 1, 1, 9), 2003, ""},
		{alter(1, 7, 1, 1, 3), 2006, ""},
		{alter(1, 7, 1, 2), 2013, ""},
		{alter(1, 7, 1, 2, 1, 2), 0, "1 7 [1 2] 2"},
		{alter(1, 7, 2, 1, 2), 0, "1 7 [1 2] 3"},
		{elect(7, 0, 2, 1), 2011, ""},
		{elect(7, 3, 1, 2, 3), 2012, ""},
		{elect(7, 0, 3), 2012, ""},
		{command{Op: opRegister, Name: "a", ID: 1}, 0, "0 8 [1 2] 3"},
		{elect(7, 0, 3, 2), 2012, ""},
		{elect(8, 0, 3, 2), 0, "2 9 [2] 4"},
		{command{Op: opElect, Name: "a", MasterEpoch: 9, Alive: []int64{3}, Unclean: true}, 0, "3 10 [3] 5"},
		{command{Op: opClean, Name: "a", IDs: []int64{3, 1}, Alive: []int64{1}}, 2009, "3 10 [3] 5"},
		{command{Op: opClean, Name: "a", IDs: []int64{3}}, 0, "0 11 [] 6"},
		{elect(11, 0, 1, 2), 2012, ""},
		{elect(11, 2, 1, 2), 0, "2 12 [2] 7"},
	} {
		r := s.run(step.command)
		if code := or(r.err, wire.Error{}).Code; code != step.code {
			t.Fatalf("step %d: code %d, want %d: %v", i, code, step.code, r.err)
		}
		if g := r.group; step.want != "" && fmt.Sprint(g.Master, g.MasterEpoch, g.Set, g.SetEpoch) != step.want {
			t.Fatalf("step %d: %+v, want %s", i, g, step.want)
		}
	}
	if next := s.get("a").NextID; next != 4 {
		t.Errorf("the next id is %d", next)
	}
	if r := s.run(command{Op: opClean, Name: "a"}); r.err != nil || len(s.groups) != 0 {
		t.Errorf("%v, %v", r.err, s.groups)
	}
}

func TestStateIsBounded(t *testing.T) {
	s := newState()
	for id := range int64(2 * groupReplicasMax) {
		if r := s.run(applyID("wiped", id+1, "h:1")); r.err != nil || len(r.group.Replicas) > groupReplicasMax {
			t.Fatalf("id %d: %+v", id+1, r)
		}
	}
	if s.run(applyID("wiped", 100, "h:2")).err == nil {
		t.Error("a full group has grown")
	}
	for i := range groupsMax + 1 {
		s.apply(new(applyID(fmt.Sprint(i), 1, "h:1")))
	}
	if len(s.groups) != groupsMax {
		t.Errorf("%d groups", len(s.groups))
	}
}

func TestConsumerOffsetsDecideOnlyAFirstElectionBetweenEqualLogs(t *testing.T) {
	l := newLiveness()
	g := &group{Replicas: map[int64]replica{1: {}, 2: {}, 3: {}}}
	for id, beat := range map[int64]heartbeat{1: {maxOffset: 100}, 2: {maxOffset: 100, consumed: 5}, 3: {maxOffset: 99, consumed: 9}} {
		beat.timeout = time.Second
		l.heard(new(conn), brokerKey{name: "a", id: id}, beat)
	}
	if got := l.view("a", g).alive; !slices.Equal(got, []int64{2, 1, 3}) {
		t.Errorf("the first election prefers %v", got)
	}
	g.MasterEpoch = 1
	if got := l.view("a", g).alive; !slices.Equal(got, []int64{1, 2, 3}) {
		t.Errorf("a later election prefers %v", got)
	}
}

func TestLiveness(t *testing.T) {
	l, first, second, third := newLiveness(), new(conn), new(conn), new(conn)
	g := &group{Replicas: map[int64]replica{1: {Timeout: time.Second}, 2: {Timeout: time.Second}, 3: {Timeout: time.Second}}}
	beat := func(c *conn, id int64, epoch int32, offset int64, priority int32) {
		l.heard(c, brokerKey{name: "a", id: id}, heartbeat{timeout: time.Second, epoch: epoch, maxOffset: offset, priority: priority})
	}
	expect := func(when, want string) {
		t.Helper()
		v := l.view("a", g)
		slices.Sort(v.unknown)
		slices.Sort(v.outdated)
		if got := fmt.Sprint(v.alive, v.unknown, v.outdated); got != want {
			t.Errorf("%s: alive, unknown and outdated are %s, want %s", when, got, want)
		}
	}
	expect("at the start", "[] [1 2 3] []")
	beat(first, 1, 1, 900, 0)
	beat(second, 2, 2, 100, 5)
	expect("by epoch", "[2 1] [3] []")
	beat(first, 1, 2, 100, 4)
	expect("by priority", "[1 2] [3] []")
	beat(second, 2, 2, 1<<32+100, 5)
	l.advance(time.Hour)
	expect("after a freeze of the controller", "[2 1] [3] []")
	beat(third, 1, 2, 100, 4)
	l.closed(first)
	l.closed(second)
	expect("with a second connection", "[1] [3] []")
	for range 11 {
		l.advance(tick)
	}
	expect("after the timeout", "[] [] []")
	beat(third, 1, 2, 900, 0)
	beat(second, 2, 2, 500, 0)
	l.restarted(brokerKey{name: "a", id: 1})
	expect("after a restart", "[2] [1] [2]")
	beat(first, 1, 2, 300, 0)
	beat(second, 2, 2, 500, 0)
	expect("with a shorter log", "[2 1] [] []")
}

func FuzzState(f *testing.F) {
	f.Add([]byte(`{"groups":{"a":{"replicas":{"1":{}},"set":[1]}}}`), []byte(`{"op":"elect","name":"a","alive":[1]}`))
	f.Add([]byte(`{"groups":null}`), []byte(`{"op":"applyId","name":"a","id":1}`))
	f.Fuzz(func(_ *testing.T, snapshot, entry []byte) {
		s := newState()
		_ = s.Restore(io.NopCloser(bytes.NewReader(snapshot)))
		s.Apply(&raft.Log{Data: entry})
	})
}
