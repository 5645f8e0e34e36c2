package lint

import (
	"path"
	"regexp"
	"strings"
	"testing"
)

// directCall matches what a simulation could not control: the time of day, a random choice and a
// socket.
var directCall = regexp.MustCompile(`time\.Now\(\)\.Unix|time\.(Since|Until)\(time\.Unix|rand\.[A-Z]\w*|` +
	`\bnet\.(Listen|ListenConfig|Dial|DialTimeout|Dialer)\b`)

// directCallers are the files of the broker that may make such calls, each with its reason.
var directCallers = map[string]string{
	"store/options.go":                 "the defaults of Store.Now and Store.IntN",
	"netio/listen.go":                  "the default of Options.Network",
	"broker/front/grpc/commands.go":    "a nonce must not be predictable",
	"broker/produce/batch.go":          "message ids must differ between runs",
	"broker/state/statelog/history.go": "histories must differ between brokers",
	"broker/state/snapshots/server.go": "an instance must differ between runs",
	"broker/tables/acl/seal.go":        "keys and salts must not be predictable",
	"store/datadir/lockfile.go":        "the run id must differ between runs",
	"store/tiered/bucket.go":           "writer ids and epochs must differ between brokers",
	"store/tiered/state.go":            "only paces saves, and tolerates a step",
	"broker/replica/ha/stream.go":      "a time that is only displayed",
	"store/commitlog/recover.go":       "names a backup file",
	"store/recovery/damaged.go":        "names a backup file",

	"broker/idempotence/fingerprint.go": "a client that knew the keys could make two messages collide",

	"broker/replica/replicas/leave.go":    "a request's time is for the controller, which does not have the store's clock",
	"broker/replica/replicas/replicas.go": "the same, and a check code must differ between runs",
}

// The broker takes its clock and its random choices from the store, and its sockets from a
// sysio.Network.
func TestBrokerUsesItsSeams(t *testing.T) {
	t.Parallel()
	used := map[string]bool{}
	for _, l := range sources(t, ".go") {
		if !containsAny(l.text, "time.", "rand.", "net.") {
			continue
		}
		pkg := path.Dir(l.file)
		tree, _ := locate(pkg)
		if !listed("broker dispatch flush netio store", tree) || listed(testOnly, pkg) || strings.HasSuffix(l.file, "_test.go") {
			continue
		}
		code, _, _ := strings.Cut(l.text, "// ")
		if call := directCall.FindString(code); call != "" {
			used[l.file] = true
			if directCallers[l.file] == "" {
				t.Errorf("%s: %s: use Store.Now, Store.IntN or sysio.Dial, which a simulation controls", l, call)
			}
		}
	}
	for file := range directCallers {
		if !used[file] {
			t.Errorf("%s no longer needs to be in directCallers", file)
		}
	}
}
