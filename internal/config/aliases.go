package config

import "strings"

// alias is another spelling of a key. Its use causes a warning unless note is empty.
type alias struct{ from, to, note string }

// aliases lists equivalent, obsolete and commonly mistaken spellings. If a file has both, the
// canonical key wins.
var aliases = [...]alias{
	{"destroyMappedFileIntervalForcibly", "destroyMapedFileIntervalForcibly", "Apache spells it with one p"},
	{"tlsServerMode", "tls.server.mode", ""},
	{"tls.enable", "useTLS", ""},
	{"tlsCertPath", "tls.server.certPath", ""},
	{"tlsKeyPath", "tls.server.keyPath", ""},
	{"tlsKeyPassword", "tls.server.keyPassword", ""},
	{"tlsTestModeEnable", "tls.test.mode.enable", ""},
	{"reputMessageServiceThreadNum", "peregrine.reputShards", "not an Apache RocketMQ key, although tuning guides mention it"},
}

// indexFlushKey appears in tuning guides but exists in neither broker.
const (
	indexFlushKey  = "indexFile.forceFlushInterval"
	indexFlushHint = "not an Apache RocketMQ key; index files are flushed when full and at shutdown, " +
		"and the index is always completed after a crash"
)

func canonicalName(key string) (name, note string) {
	for _, a := range aliases {
		if a.from == key {
			return a.to, a.note
		}
	}
	return key, ""
}

// suggest returns the name closest to an unknown key, or "" if none is close.
func suggest(unknown string, names []string) string {
	best, bestDistance := "", 3 // at most two edits
	for _, name := range names {
		if d := editDistance(strings.ToLower(unknown), strings.ToLower(name), bestDistance); d < bestDistance {
			best, bestDistance = name, d
		}
	}
	return best
}

// editDistance returns the Levenshtein distance, or limit if the lengths alone rule out a match.
func editDistance(a, b string, limit int) int {
	if len(a)-len(b) >= limit || len(b)-len(a) >= limit || len(a) > keyNameMax {
		return limit
	}
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			cost := diagonal
			if a[i] != b[j] {
				cost++
			}
			diagonal = row[j+1]
			row[j+1] = min(cost, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}

// keyNameMax is longer than any key; longer unknown names are not compared with the known ones.
const keyNameMax = 80
