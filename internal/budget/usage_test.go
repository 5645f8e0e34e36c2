package budget

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/testutil"
)

func TestUsageIsThatOfTheAccountNearestToItsShare(t *testing.T) {
	l := Limited(8000)
	pool := l.Open(Offsets)
	pool.Add(account.None, 800)
	testutil.Equal(t, "without a user", l.Usages()[0], Usage{Kind: Offsets, Ratio: 0.1})

	// The user may have seven eighths of the other 7,200 bytes.
	app := account.User("app")
	pool.Add(app, 3150)
	testutil.Equal(t, "with a user", l.Usages()[0], Usage{Kind: Offsets, Account: app, Ratio: 0.5})
	testutil.Equal(t, "the check at half of the share", l.Check(), nil)

	pool.Add(app, 3150)
	if got := fmt.Sprint(l.Check()); !strings.Contains(got, "the consumer offsets take 100% of the memory that user app may have") {
		t.Errorf("the check at the whole share: %s", got)
	}
}

func TestEachKindHasALabel(t *testing.T) {
	for k := range kindCount {
		if k != Caches && k.Label() == "" {
			t.Errorf("%v have no label", k)
		}
	}
}
