package rejoin

import (
	"testing"

	"peregrine/internal/message"
)

func TestFindFork(t *testing.T) {
	const none = -1
	type offsets = []message.PhyOffset
	// Each letter of a log is a record, and its index is its offset.
	for name, c := range map[string]struct {
		master, slave string
		evidence      evidence
		want          message.PhyOffset
	}{
		"the master has not appended since": {"abc", "abcde", evidence{forks: offsets{3}}, 3},
		"the master has appended less":      {"abcX", "abcde", evidence{forks: offsets{3}}, 3},
		"the master has appended more":      {"abcXYZ", "abcde", evidence{forks: offsets{3}}, 3},
		"the master had synced all it has":  {"abc", "abcde", evidence{forks: offsets{3}, synced: 3}, 3},
		"the slave has missed two crashes":  {"abcXYZ", "abcdefg", evidence{forks: offsets{3, 5}}, 3},
		"a second crash past the slave":     {"abcXYZ", "abcde", evidence{forks: offsets{3, 6}}, 3},
		"the slave has passed one crash":    {"abcXY", "abcXYZ", evidence{forks: offsets{3, 5}, synced: 4}, 5},
		"the master has lost its whole log": {"X", "ab", evidence{forks: offsets{0}, sameHistory: true}, 0},
		"the slave begins at the fork":      {"abX", "abcd", evidence{forks: offsets{2}, first: 2, sameHistory: true}, 2},

		"no crash":                         {"abc", "abc", evidence{}, none},
		"the slave is behind the fork":     {"abcX", "ab", evidence{forks: offsets{3}}, none},
		"the slave ends at the fork":       {"abcX", "abc", evidence{forks: offsets{3}}, none},
		"the slave has passed the fork":    {"abcXY", "abcX", evidence{forks: offsets{3}}, none},
		"the fork has left one of the two": {"abcXY", "abcde", evidence{forks: offsets{3}, first: 4}, none},

		"an emptied master":                  {"", "abc", evidence{isUnrelated: true}, none},
		"an emptied master that has crashed": {"X", "abc", evidence{forks: offsets{0}, isUnrelated: true}, none},
		"the same, with a slave of Apache":   {"X", "abc", evidence{forks: offsets{0}}, none},
		"another broker that has crashed":    {"UVW", "abcde", evidence{forks: offsets{3}}, none},
		"another group with equal records":   {"abc", "abcde", evidence{forks: offsets{3}, isUnrelated: true}, none},
		"a restored backup":                  {"abc", "abcde", evidence{}, none},
		"a backup from after a crash":        {"abcX", "abcXYZ", evidence{forks: offsets{3}}, none},
		"a backup that has run and crashed":  {"abUV", "abcde", evidence{forks: offsets{4}}, none},
		"an old copy of a running master":    {"abc", "abcde", evidence{forks: offsets{3}, synced: 4}, none},
	} {
		e := c.evidence
		e.end = message.PhyOffset(len(c.slave))
		equalAt := func(at message.PhyOffset) bool { return int(at) < len(c.master) && c.master[at] == c.slave[at] }
		e.equalAfter = equalAt
		e.equalBefore = func(at message.PhyOffset) bool { return equalAt(at - 1) }
		got, found := findFork(e)
		if !found {
			got = none
		}
		if got != c.want {
			t.Errorf("%s: the fork is %d, want %d", name, got, c.want)
		}
	}
}
