package store

import (
	"testing"

	"peregrine/store/internal/base"
)

func TestDecide(t *testing.T) {
	type change func(*facts)
	var (
		expired   change = func(f *facts) { f.isExpired = true }
		full      change = func(f *facts) { f.needsSpace = true }
		fast      change = func(f *facts) { f.fillsSoon = true }
		overRatio change = func(f *facts) { f.exceedsOwedRatio = true }
		gone      change = func(f *facts) { f.isGone, f.isExpired = true, true }
		forced    change = func(f *facts) { f.forcing = base.ForceAlways }
		notForced change = func(f *facts) { f.forcing = base.ForceNever }
		noRoom    change = func(f *facts) { f.moveRoom = 0 }
		blocked   change = func(f *facts) { f.blocksConsumers = true }
		older     change = func(f *facts) { f.canGiveUpMoved = true }

		fewUnread  change = func(f *facts) { f.owedBytes += 10 }
		fewPending change = func(f *facts) { f.owedBytes += 10; f.pendingBytes += 10 }
		allUnread  change = func(f *facts) { f.owedBytes, f.owedInLogBytes = 990, 9900 }
		allPending change = func(f *facts) { allUnread(f); f.pendingBytes = 990 }
		someIsFree change = func(f *facts) { f.owedInLogBytes = 9700 }
		restIsFree change = func(f *facts) { f.owedInLogBytes = 990 }
	)
	keeps, deletes := verdict{}, verdict{deletes: true}
	losesUnread, losesAll := verdict{true, unreadKinds}, verdict{true, allKinds}

	for name, c := range map[string]struct {
		changes []change
		want    verdict
	}{
		"young file":                             {nil, keeps},
		"young file over the ratio":              {[]change{overRatio, fewUnread}, keeps},
		"expired file":                           {[]change{expired}, deletes},
		"full disk":                              {[]change{full}, deletes},
		"full disk that may not force":           {[]change{full, notForced}, keeps},
		"full disk without room, nothing owed":   {[]change{full, noRoom}, deletes},
		"fast producers":                         {[]change{fast, fewUnread}, deletes},
		"fast producers, owed log, expired":      {[]change{fast, expired, allUnread}, keeps},
		"few owed, expired":                      {[]change{expired, fewUnread, fewPending}, deletes},
		"few owed, full disk":                    {[]change{full, fewUnread, fewPending}, deletes},
		"few owed, expired and full":             {[]change{expired, full, fewUnread}, deletes},
		"few pending, forced":                    {[]change{full, forced, fewPending}, deletes},
		"few owed, no room":                      {[]change{full, noRoom, fewUnread}, keeps},
		"few owed, no room, expired":             {[]change{expired, full, noRoom, fewUnread}, losesUnread},
		"few pending, no room, expired":          {[]change{expired, full, noRoom, fewPending}, losesAll},
		"few owed, expired and over the ratio":   {[]change{expired, overRatio, fewUnread, fewPending}, losesUnread},
		"pending, expired and over the ratio":    {[]change{expired, overRatio, allPending}, keeps},
		"owed file before free space":            {[]change{full, allUnread, restIsFree}, deletes},
		"owed log, full disk":                    {[]change{full, allUnread}, keeps},
		"owed log, expired":                      {[]change{expired, allUnread}, keeps},
		"owed log, expired and full":             {[]change{expired, full, allUnread, fewPending}, losesUnread},
		"owed log with older moved messages":     {[]change{expired, full, allUnread, older}, keeps},
		"pending log, full disk":                 {[]change{full, allPending}, keeps},
		"pending log, consumers blocked":         {[]change{full, blocked, allPending}, keeps},
		"little to gain":                         {[]change{full, allPending, someIsFree}, keeps},
		"little to gain, consumers blocked":      {[]change{full, blocked, allPending, someIsFree}, deletes},
		"pending log, expired and full":          {[]change{expired, full, allPending}, losesAll},
		"pending log, forced":                    {[]change{full, forced, allPending}, losesAll},
		"pending log, forced and only expired":   {[]change{expired, forced, allPending}, keeps},
		"pending log that may not be forced out": {[]change{expired, full, notForced, allPending}, keeps},
		"owed log whose file is gone":            {[]change{gone, allUnread}, losesUnread},
	} {
		f := facts{pressure: pressure{forcing: base.ForceUnlessOwed}, fileBytes: 1000, logBytes: 10_000, moveRoom: 2000}
		for _, apply := range c.changes {
			apply(&f)
		}
		if got := decide(f); got != c.want {
			t.Errorf("%s: the verdict is %+v, want %+v", name, got, c.want)
		}
	}
}
