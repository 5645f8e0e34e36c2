package dump

import (
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/dispatch"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
)

// Positions in the records of a misroutedStore.
const (
	queueOffsetLowByteAt = 27
	sysFlagLowByteAt     = 39
	topicAt              = 93
)

// misroutedStore is a store in which one record of T has the topic U in its header.
type misroutedStore struct {
	t      *testing.T
	fsys   *faultfs.FS
	intact map[string]message.PhyOffset
}

// newMisroutedStore sends the messages and damages the one at index hit. The next start scans the
// whole log.
func newMisroutedStore(t *testing.T, letters string, hit int) *misroutedStore {
	s := &misroutedStore{t, faultfs.New(), map[string]message.PhyOffset{}}
	damaged := s.send(letters)[hit]
	s.setByte(damaged, topicAt, 'U')
	delete(s.intact, damaged)
	s.removeState()
	return s
}

// send starts the store, appends a message for each letter and stops it. The letter is the topic;
// upper case means queue 0 and lower case queue 1. It returns the messages' keys in intact.
func (s *misroutedStore) send(letters string) (names []string) {
	st := opened(s.t, s.fsys)
	host := message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911"))
	body := []byte("body")
	for _, letter := range letters {
		topic := strings.ToUpper(string(letter))
		record := message.Record{Topic: []byte(topic), Body: body, BodyCRC: message.BodyCRC(body), BornHost: host, StoreHost: host}
		if topic != string(letter) {
			record.QueueID = 1
		}
		batch := []store.Message{{Queue: st.Queue(topic, record.QueueID).Sequence(), Record: record}}
		st.Append(batch)
		if batch[0].Err != nil {
			s.t.Fatal(batch[0].Err)
		}
		name := fmt.Sprintf("%s-%d-%d", topic, record.QueueID, batch[0].QueueOffset)
		s.intact[name] = batch[0].PhyOffset
		names = append(names, name)
	}
	d := dispatch.New(dispatch.Options{Store: st, Shards: 2})
	d.Start(st.Recovery().RedispatchFrom)
	if !d.Stop(time.Now().Add(time.Minute)) {
		s.t.Fatal("not everything was dispatched")
	}
	if err := st.Close(true); err != nil {
		s.t.Fatal(err)
	}
	return names
}

func (s *misroutedStore) setByte(name string, at int64, value byte) {
	edit(s.t, s.fsys, "commitlog/00000000000000000000", int64(s.intact[name])+at, []byte{value})
}

func (s *misroutedStore) removeState() {
	if err := s.fsys.Remove(filepath.Join(repairRoot, "peregrine.state")); err != nil {
		s.t.Fatal(err)
	}
}

// checkThroughRepairs checks that exactly the intact messages are served, now and after repairs.
func (s *misroutedStore) checkThroughRepairs() {
	s.check("a start")
	if _, _, err := repairOn(s.t, s.fsys, "--repair", "--yes"); err != nil {
		s.t.Fatal(err)
	}
	s.check("a repair")
	if code, printed, err := repairOn(s.t, s.fsys, "--repair", "--fill", "--yes"); code != 0 || err != nil {
		s.t.Fatal(code, printed, err)
	}
	s.check("a repair with fillers")
}

func (s *misroutedStore) check(after string) {
	if got := contentsOf(s.t, s.fsys).messages; !maps.Equal(got, s.intact) {
		s.t.Fatalf("after %s, the store serves %v, want %v", after, got, s.intact)
	}
}

// The record happens to continue the sequence of the queue that it wrongly claims. After the first
// recovery its own unit is blank, so only the state file knows better.
func TestMisroutedRecordInSequenceStaysHidden(t *testing.T) {
	for name, c := range map[string]struct {
		letters string
		hit     int
		later   string
	}{
		"the claimed queue is idle":            {"UUTTTTT", 4, ""},
		"the claimed queue has the offset too": {"UUTTTTUU", 4, ""},
		"the claimed queue continues after it": {"UUTTTTT", 4, "UUT"},
		"the claimed queue begins after it":    {"VTTT", 1, "UUT"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newMisroutedStore(t, c.letters, c.hit)
			s.send(c.later)
			s.checkThroughRepairs()
		})
	}
}

// Two records with one queue offset usually mean that Apache has deleted and recreated the topic.
func TestMisroutedRecordDoesNotDeleteTheClaimedTopic(t *testing.T) {
	for name, c := range map[string]struct {
		letters string
		hit     int
	}{
		"earlier messages in the claimed queue": {"UUTTTTUU", 4},
		"earlier messages in another queue":     {"uuTTUU", 2},
		"the only record of its queue":          {"uuTUU", 2},
	} {
		t.Run(name, func(t *testing.T) {
			s := newMisroutedStore(t, c.letters, c.hit)
			s.send("")
			s.removeState()
			s.send("")
			s.checkThroughRepairs()
		})
	}
}

// A consumer that has passed the record would skip the next message if that got the same offset.
func TestMisroutedOnlyRecordKeepsItsOffset(t *testing.T) {
	s := newMisroutedStore(t, "UTU", 1)
	if next := s.send("T")[0]; next != "T-0-1" {
		t.Errorf("the next message is %s, want T-0-1", next)
	}
	s.checkThroughRepairs()
}

// An operator has restored the log file from a copy, and the state file still lists the record.
func TestRepairServesARestoredRecord(t *testing.T) {
	for field, c := range map[string]struct {
		at               int64
		corrupt, correct byte
	}{
		"topic":        {topicAt, 'U', 'T'},
		"queue offset": {queueOffsetLowByteAt, 0, 2},
		"sysFlag":      {sysFlagLowByteAt, byte(message.SysFlagTransactionMask), 0},
	} {
		for _, letters := range []string{"TTTTT", "TTTV"} {
			for _, fill := range []string{"--fill=false", "--fill"} {
				t.Run(field+" "+letters+" "+fill, func(t *testing.T) {
					s := &misroutedStore{t, faultfs.New(), map[string]message.PhyOffset{}}
					name := s.send(letters)[2]
					s.setByte(name, c.at, c.corrupt)
					s.removeState()
					s.send("")
					if _, served := contentsOf(t, s.fsys).messages[name]; served {
						t.Fatal("the corrupt record is served")
					}

					s.setByte(name, c.at, c.correct)
					s.send("")
					if code, printed, err := repairOn(t, s.fsys, "--repair", fill, "--yes"); code != 0 || err != nil {
						t.Fatal(code, printed, err)
					}
					s.check("a repair")
				})
			}
		}
	}
}
