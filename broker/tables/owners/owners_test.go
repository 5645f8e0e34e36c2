package owners

import (
	"strings"
	"testing"

	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/message"
)

func TestListsAreCutAtTheLargestAccounts(t *testing.T) {
	measure := func(r rune) (account.ID, int64) { return account.User(strings.Trim(string(r), "-")), ListBytesMax / 8 }
	for count, want := range map[int]string{0: "aab-bc-", 2: "aa", 100: "aaaaab-b"} {
		if got := string(Page([]rune("aaaaab-bbbc-"), 0, count, measure)); got != want {
			t.Errorf("count %d: got %s, want %s", count, got, want)
		}
	}
}

func newUsage(now *message.Millis) *Usage {
	return &Usage{now: func() message.Millis { return *now }, amounts: map[chargeKey]int64{}, unlogged: map[chargeKey]bool{},
		shares: map[Limit]*account.Shares{Timers: {}}}
}

func TestChargesExpireAndAllocateNothing(t *testing.T) {
	now := message.Millis(1)
	u, user := newUsage(&now), account.User("a")
	take := func() bool { return u.Take(Timers, user, 1, now+60_000, 0, 200) == nil }
	if n := testing.AllocsPerRun(99, func() { take() }); n != 0 || take() {
		t.Errorf("%v allocations, or more than half", n)
	}
	now += 70_000
	u.collect(func([]statelog.Entry) error { return nil })
	if !take() {
		t.Error("timers that are past still count")
	}
}

func FuzzRecords(f *testing.F) {
	f.Add([]byte(`{"limit":"the timer files","user":"a","amount":1,"peregrineOwner":"a"}`))
	f.Fuzz(func(t *testing.T, value []byte) {
		newUsage(new(message.Millis)).apply([]statelog.Entry{{Value: value}}, 0)
		if owner := Decode(value); Decode(Encode(struct{}{}, nil, owner)) != owner {
			t.Errorf("%v does not survive encoding", owner)
		}
	})
}
