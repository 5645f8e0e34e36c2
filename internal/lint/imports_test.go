package lint

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"testing"
)

// tree is a package and its sub-packages. Lists are separated by spaces.
type tree struct {
	// imports are the packages outside the tree that it may use.
	imports string
	// layers order the tree's packages from the bottom up; "." is its root. A package may import
	// only lower layers. A tree without sub-packages needs none.
	layers []string
}

const foundation = "internal/account internal/budget internal/config internal/linked internal/loop internal/message internal/stagetime " +
	"internal/allowlist internal/buffer internal/catalog internal/diagnosis internal/shell internal/shrink internal/sysio " +
	"internal/dataformat internal/nested internal/stalls internal/terminal internal/textfile internal/tlsconfig internal/weakmap " +
	"internal/syncprobe "

// trees is the import graph of the non-test code.
var trees = map[string]tree{
	".":                   {imports: "cli"},
	"internal/account":    {imports: "internal/linked"},
	"internal/allowlist":  {imports: "internal/loop"},
	"internal/budget":     {imports: "internal/account internal/linked internal/sysio"},
	"internal/buffer":     {},
	"internal/catalog":    {},
	"internal/config":     {imports: "internal/textfile"},
	"internal/dataformat": {imports: "internal/sysio internal/textfile"},
	"internal/diagnosis":  {imports: "internal/plural"},
	"internal/exit":       {},
	"internal/linked":     {},
	"internal/loop":       {},
	"internal/message":    {imports: "internal/stagetime"},
	"internal/nested":     {},
	"internal/output":     {imports: "internal/terminal"},
	"internal/plural":     {},
	"internal/shell":      {},
	"internal/shrink":     {},
	"internal/stagetime":  {},
	"internal/stalls":     {imports: "internal/stagetime internal/sysio"},
	"internal/syncprobe":  {imports: "internal/sysio"},
	"internal/proxyproto": {},
	"internal/terminal":   {},
	"internal/textfile":   {},
	"internal/tlsconfig": {imports: "internal/account internal/allowlist internal/config internal/textfile",
		layers: []string{".", "tlstest"}},
	"internal/weakmap":    {},
	"internal/uplot":      {},
	"internal/lint":       {},
	"internal/crashtest":  {},
	"internal/simulation": {},
	"internal/sysio":      {layers: []string{".", "faultfs memnet"}},
	"internal/testutil":   {imports: "internal/sysio internal/sysio/memnet", layers: []string{". browser gotest overlay plant"}},
	"flush":               {imports: "internal/message internal/stagetime"},
	"dispatch":            {imports: "internal/loop internal/message internal/shrink internal/stagetime store store/commitlog"},
	"wire": {imports: "internal/allowlist internal/message internal/sysio internal/textfile internal/tlsconfig",
		layers: []string{".", "client wiretest", "wiretest/differential"}},
	"node/namesrv": {imports: "internal/account internal/budget internal/loop internal/message internal/nested wire wire/client",
		layers: []string{". registrar"}},
	"node/otlp": {imports: "internal/loop"},
	"netio": {
		imports: "internal/account internal/budget internal/linked internal/loop internal/proxyproto internal/sysio " +
			"internal/buffer internal/shrink internal/stagetime internal/stalls internal/tlsconfig wire",
		layers: []string{".", "h2"},
	},
	"node/controller": {
		imports: "internal/allowlist internal/catalog internal/config internal/loop internal/nested internal/sysio " +
			"internal/dataformat internal/tlsconfig wire wire/client",
	},
	"admin": {
		imports: "internal/catalog internal/config internal/diagnosis internal/loop internal/message internal/plural internal/stalls " +
			"internal/nested internal/output internal/shell internal/stagetime internal/sysio internal/tlsconfig wire wire/client",
		layers: []string{". admintest", "changetable"},
	},
	"perf": {imports: "internal/account internal/proxyproto internal/stagetime internal/tlsconfig"},
	"node/console": {imports: "admin admin/changetable broker broker/* broker/*/* internal/output flush internal/account internal/loop " +
		"internal/budget internal/diagnosis internal/message internal/plural internal/stagetime " +
		"internal/stalls internal/sysio internal/uplot perf wire"},
	"bench": {imports: "broker/filter internal/exit internal/loop internal/message internal/stagetime internal/sysio internal/uplot " +
		"internal/stalls internal/syncprobe internal/terminal wire wire/client",
		layers: []string{"cpuprofile/profiletest", "cpuprofile workload", "report requests", "benchtest measure", "generator", "."}},
	"store": {imports: foundation + "internal/plural", layers: []string{
		"format migrate/rocksdb",
		"internal/base inspect", // the verifier shares no rules with recovery, so each checks the other
		"datadir kv repair storetest",
		"commitlog kv/pebbledb kvqueue migrate/takeover moved snapshot",
		"consumequeue index",
		"backup batchqueue recovery",
		".",
		"tiered/objstore",
		"compaction light migrate/apachetier tiered tiered/tiertest",
	}},
	"broker": {imports: foundation + "dispatch flush internal/plural netio netio/h2 store store/compaction " +
		"store/migrate/apachetier store/kv store/light store/snapshot store/tiered store/tiered/objstore wire wire/*", layers: []string{
		"tables/names",
		"filter/sql92",
		"tables/attribute cluster engine filter longpoll replica/replicas state/statefile stats",
		"state/statelog",
		"tables/owners tables/quota",
		"tables/groups replica/ha tables/offsets state/statelog/statelogtest tables/topics",
		"migrate/apachetimer",
		"tables/acl migrate/apachepop migrate/dledger replica/upstream",
		"replica/rejoin tables/clients",
		"delay tables/locks transaction",
		"idempotence timer",
		"fetch pop produce internal/brokertest",
		"front/frontend lite redelivery",
		"progress",
		"tables/deletion front/grpc monitor front/remoting/relay migrate/slavesync state/snapshots",
		"tables/catalogsync",
		"front/gateway front/remoting/processor",
		"front/remoting",
		".",
		"internal/harness",
		"tests/protocols tests/services",
	}},
	"node": {imports: foundation + "broker broker/* broker/*/* node/* node/*/* flush netio perf " +
		"store store/format store/kv store/kv/pebbledb store/tiered store/tiered/objstore wire wire/client"},
	"cli": {
		imports: foundation +
			"admin admin/changetable bench broker broker/* broker/*/* dispatch netio node perf " +
			"internal/exit internal/output internal/plural store store/backup store/compaction store/inspect store/repair " +
			"store/moved store/tiered " +
			"wire wire/client store/kv store/kv/pebbledb store/kvqueue store/light store/tiered/objstore",
		layers: []string{"cmdline", "commands doctor dump security", "."},
	},
	"embedded": {imports: "broker/tables/topics internal/config node wire"},
	"interop":  {imports: foundation + "bench bench/* internal/plural wire wire/client", layers: []string{".", "compare faults soak"}},
}

// testOnly packages may be imported by tests and by each other.
const testOnly = "internal/testutil internal/testutil/browser internal/sysio/faultfs internal/sysio/memnet internal/tlsconfig/tlstest " +
	"admin/admintest wire/wiretest store/storetest store/tiered/tiertest broker/internal/brokertest broker/state/statelog/statelogtest " +
	"broker/internal/harness wire/wiretest/differential"

// importers further restricts who may import a package.
var importers = map[string]string{
	"netio":             "netio/h2 broker/front/* broker/front/remoting/* node cli/doctor",
	"store/kv/pebbledb": "node cli/commands cli/doctor cli/dump", // Pebble slows every link
	"store/inspect":     "store/repair cli/dump",
}

func listed(patterns, pkg string) bool {
	return slices.ContainsFunc(strings.Fields(patterns), func(pattern string) bool {
		ok, _ := path.Match(pattern, pkg)
		return ok
	})
}

// locate returns the tree of a package and its layer, which is -1 if it has none.
func locate(pkg string) (name string, layer int) {
	for name = pkg; ; name = path.Dir(name) {
		if t, ok := trees[name]; ok {
			if pkg == name && t.layers == nil {
				return name, 0
			}
			relative := path.Clean("." + strings.TrimPrefix(pkg, name))
			return name, slices.IndexFunc(t.layers, func(l string) bool { return listed(l, relative) })
		}
	}
}

func checkImport(from, to string) error {
	fromTree, fromLayer := locate(from)
	toTree, toLayer := locate(to)
	switch {
	case listed(testOnly, to):
		if !listed(testOnly, from) {
			return errors.New("it is for tests only")
		}
	case from == "broker/internal/harness" && listed("netio node/namesrv store/kv/pebbledb", to):
		// The harness takes the place of package node, which may import these.
	case importers[to] != "" && !listed(importers[to], from):
		return fmt.Errorf("only %s may", importers[to])
	case fromTree == toTree && toLayer >= fromLayer:
		return errors.New("it is not in a lower layer")
	case fromTree != toTree && !listed(trees[fromTree].imports, to):
		return fmt.Errorf("it is not listed for %s", fromTree)
	}
	return nil
}

// goList returns the lines printed by `go list` in the root of the repository.
func goList(t *testing.T, args ...string) []string {
	t.Helper()
	sources(t, ".go") // makes the test cache depend on the files that go list reads
	cmd := exec.Command("go", append([]string{"list", "-pgo=off"}, args...)...)
	cmd.Dir = root
	out, err := cmd.Output()
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	if err != nil || len(lines) < 10 {
		t.Fatalf("go list: %v\n%s", err, out)
	}
	return lines
}

func TestImportRules(t *testing.T) {
	t.Parallel()
	for _, line := range goList(t, "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...") {
		fields := strings.Fields(line)
		from := path.Clean("." + strings.TrimPrefix(fields[0], "peregrine"))
		if _, layer := locate(from); layer < 0 {
			t.Errorf("package %s is missing from trees", from)
			continue
		}
		for _, imported := range fields[1:] {
			if to, ours := strings.CutPrefix(imported, "peregrine/"); ours {
				if err := checkImport(from, to); err != nil {
					t.Errorf("%s may not import %s: %v", from, to, err)
				}
			}
		}
	}
}

// The package comment of broker/tests/services explains what a test elsewhere would cost.
func TestOnlyThreePackagesStartWholeBrokers(t *testing.T) {
	t.Parallel()
	for _, l := range sources(t, ".go") {
		importsHarness := strings.HasSuffix(l.text, `"peregrine/broker/internal/harness"`)
		if importsHarness && !listed("broker broker/tests/protocols broker/tests/services", path.Dir(l.file)) {
			t.Errorf("%s imports the harness, which makes Go build the whole broker once more; move the test to broker/tests", l)
		}
	}
}

// The packages under internal are the foundation of all others, and use none of them.
func TestInternalPackagesImportOnlyEachOther(t *testing.T) {
	for name, tree := range trees {
		for _, imported := range strings.Fields(tree.imports) {
			if strings.HasPrefix(name, "internal/") && !strings.HasPrefix(imported, "internal/") {
				t.Errorf("%s may not import %s", name, imported)
			}
		}
	}
}

func TestImportRulesRejectViolations(t *testing.T) {
	for _, edge := range [][2]string{
		{"store/commitlog", "store/consumequeue"},
		{"store/recovery", "store/inspect"},
		{"store", "internal/sysio/faultfs"},
		{"broker/fetch", "broker/produce"},
		{"broker/fetch", "store/recovery"},
		{"broker/produce", "netio"},
		{"bench", "broker"},
	} {
		if checkImport(edge[0], edge[1]) == nil {
			t.Errorf("%s is allowed to import %s", edge[0], edge[1])
		}
	}
}

// No configuration change may lead to command execution. The S3 client imports os/exec for one
// provider of credentials, which must stay unused so that the linker drops it. So does the crash
// reporter of Pebble's error package. A test in interop/clients looks at the binary itself.
func TestBinaryStartsNoProcess(t *testing.T) {
	t.Parallel()
	const unused = "github.com/minio/minio-go/v7/pkg/credentials go/build internal/goroot golang.org/x/sys/execabs"
	for _, line := range goList(t, "-deps", "-f", `{{.ImportPath}} {{join .Imports " "}}`, ".") {
		pkg, imports, _ := strings.Cut(line, " ")
		if listed(imports, "plugin") || listed(imports, "os/exec") && !listed(unused, pkg) {
			t.Errorf("the binary links %s, which can start a process", pkg)
		}
	}
	for _, file := range goList(t, "-f", "{{range .GoFiles}}{{$.Dir}}/{{.}}\n{{end}}", "./...") {
		if text, _ := os.ReadFile(file); bytes.Contains(text, []byte("FileAWSCredentials")) {
			t.Errorf("%s uses the provider of credentials that runs credential_process", file)
		}
	}
}

// A program that embeds the broker should not link the command line.
func TestEmbeddedLinksNoCommandLine(t *testing.T) {
	t.Parallel()
	const commandLine = "github.com/spf13/* peregrine/bench peregrine/cli peregrine/cli/*"
	for _, pkg := range goList(t, "-deps", "./embedded") {
		if listed(commandLine, pkg) {
			t.Errorf("package embedded links %s", pkg)
		}
	}
}

func TestEveryPackageIsDocumented(t *testing.T) {
	t.Parallel()
	for _, line := range goList(t, "-f", "{{.ImportPath}} {{.Doc}}", "./...") {
		if len(strings.Fields(line)) == 1 {
			t.Errorf("%s has no package comment", line)
		}
	}
}
