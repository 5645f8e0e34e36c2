package lite

import (
	"encoding/json"
	"fmt"
	"testing"

	"peregrine/broker/pop"
	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

func TestWhichDeliveriesCountAsAttempts(t *testing.T) {
	for _, c := range []struct {
		name   string
		second delivery
		want   int32
	}{
		{"the client may not have reached the message", delivery{offset: 8, repeats: 2}, 2},
		{"the client has chosen a new invisible time", delivery{offset: 8, repeats: 2, changed: true}, 3},
		{"the client has acknowledged the message before", delivery{offset: 8, repeats: 2, wasAcked: true}, 3},
	} {
		list := deliveries{{offset: 7}, c.second}
		list.excuseFollowers()
		testutil.Equal(t, c.name+": attempts of the first message", list.historyOf(7).Count, 1)
		testutil.Equal(t, c.name+": attempts of the second message", list.historyOf(8).Count, c.want)
		testutil.Equal(t, c.name+": attempts of a message outside the batch", list.historyOf(9).Count, 0)
	}
}

func TestAckProlongsOnlyLaterDeliveriesInDoubt(t *testing.T) {
	const now, acked = 1000, 5
	for _, c := range []struct {
		name      string
		offset    message.QueueOffset
		excused   bool
		due, want message.Millis
	}{
		{"later and in doubt", acked + 1, true, now + 1, now + pop.FollowerWait},
		{"earlier", acked - 1, true, now + 1, now + 1},
		{"not in doubt", acked + 1, false, now + 1, now + 1},
		{"already visible", acked + 1, true, now, now},
		{"invisible for longer", acked + 1, true, now + 2*pop.FollowerWait, now + 2*pop.FollowerWait},
	} {
		b := batch{deliveries: deliveries{{offset: c.offset, due: c.due}}}
		b.deliveries[0].excuse.Set(c.excused)
		b.prolongAfter(acked, now)
		testutil.Equal(t, c.name, b.deliveries[0].due, c.want)
	}
}

// afterRestart returns d as the next master reads it.
func afterRestart(t *testing.T, d delivery, stop, start message.Millis) delivery {
	t.Helper()
	data, err := json.Marshal(d.passOn(stop))
	testutil.Must(t, err)
	var saved openDelivery
	testutil.Must(t, json.Unmarshal(data, &saved))
	return saved.resume(start)
}

func TestDeliveryKeepsItsStateAcrossARestart(t *testing.T) {
	want := delivery{offset: 1, popTime: 2, invisible: 3, due: 4000, repeats: 5, copyEnd: 6,
		acked: true, wasAcked: true, suspended: true, changed: true}
	want.excuse.Set(true)
	if got := afterRestart(t, want, 1000, 1000); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestInvisibleTimeAfterARestart(t *testing.T) {
	const stop, hour = 10_000_000, 3_600_000
	for _, c := range []struct {
		name        string
		before      delivery
		start, want message.Millis
	}{
		{"the downtime counts", delivery{due: stop + 500}, stop + 200, stop + 500},
		{"the next clock is behind", delivery{due: stop + 500}, stop - hour, stop - hour + 500},
		{"renewed", delivery{due: stop + hour, renewed: true}, stop + 2*hour, stop + 2*hour + pop.RestartWait(false)},
		{"renewed and confirmed", delivery{due: stop + hour, renewed: true, confirmed: true}, stop, stop + pop.RestartWait(true)},
	} {
		testutil.Equal(t, c.name, afterRestart(t, c.before, stop, c.start).due, c.want)
	}
}

func newSlave() *Service {
	return &Service{replication: replication{followed: map[memberKey]set[string]{}}}
}

func entriesOf(values ...string) (entries []statelog.Entry) {
	for _, value := range values {
		entries = append(entries, statelog.Entry{Table: statelog.LiteSubscriptions, Value: []byte(value)})
	}
	return entries
}

const (
	addsTwo    = `{"client":"c","group":"G","parent":"P","names":["a","b"]}`
	removesOne = `{"client":"c","group":"G","parent":"P","removes":true,"names":["a"]}`
	removesTwo = `{"client":"c","group":"G","parent":"P","removes":true,"names":["a","b"]}`
	otherUser  = `{"user":"u","client":"c","group":"G","parent":"P","removes":true,"names":["a"]}`
	hasBatch   = `{"client":"c","group":"G","parent":"P","batch":{"name":"a","deliveries":[{"offset":1}]}}`
)

func TestSlaveFollowsTheSubscriptionsInTheLog(t *testing.T) {
	key := memberKey{Client: "c", Group: "G", Parent: "P"}
	type members = map[memberKey]set[string]
	for _, c := range []struct {
		name    string
		values  []string
		want    members
		batches int
	}{
		{"one name is removed", []string{addsTwo, removesOne}, members{key: {"b": true}}, 0},
		{"all names are removed", []string{addsTwo, removesTwo}, members{}, 0},
		{"another user has the same client id", []string{addsTwo, otherUser}, members{key: {"a": true, "b": true}}, 0},
		{"a batch is no subscription", []string{hasBatch}, members{}, 1},
		{"an empty value removes everything", []string{addsTwo, hasBatch, ""}, members{}, 0},
	} {
		s := newSlave()
		testutil.Must(t, s.apply(entriesOf(c.values...), 0))
		testutil.Equal(t, c.name+": subscriptions", fmt.Sprint(s.followed), fmt.Sprint(c.want))
		testutil.Equal(t, c.name+": batches", len(s.batches), c.batches)
	}
}

// A slave can get an entry twice, and must keep nothing of an entry that it rejects.
func FuzzLogEntry(f *testing.F) {
	for _, seed := range []string{addsTwo, removesOne, hasBatch, "", "null", `{"names":["a",1]}`, "{"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, value string) {
		s := newSlave()
		testutil.Must(t, s.apply(entriesOf(addsTwo), 0))
		want := fmt.Sprint(s.followed)
		if err := s.apply(entriesOf(value), 0); err == nil {
			want = fmt.Sprint(s.followed)
			testutil.Must(t, s.apply(entriesOf(value), 0))
		}
		testutil.Equal(t, "subscriptions after a rejected or repeated entry", fmt.Sprint(s.followed), want)
	})
}
