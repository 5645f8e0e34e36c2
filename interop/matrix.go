package interop

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
)

// matrixColumns lists the clients by name. The last column is all clients against Apache RocketMQ.
var matrixColumns = []string{"java-4.9.4", "java-4.9.4 binary", "java-5.5.0", "java-5.5.0 binary", "go", "node", "python", "apache"}

var (
	bothJava   = []string{"java-4.9.4", "java-4.9.4 binary", "java-5.5.0", "java-5.5.0 binary"}
	jsonJava   = []string{"java-4.9.4", "java-5.5.0"}
	javaAndGo  = append(slices.Clone(bothJava), "go")
	withPython = append(slices.Clone(javaAndGo), "python")
	allClients = append(slices.Clone(javaAndGo), "node", "python")
)

// scenarioTable lists the scenarios in matrix order. Those with ownTest need a dedicated broker;
// the others share one client process.
var scenarioTable = []struct {
	name    string
	about   string
	clients []string
	ownTest bool
}{
	{"send", "send: synchronous, asynchronous, one-way, batch", withPython, false},
	{"topics", "automatic and explicit topic creation", javaAndGo, false},
	{"bodies", "body size limit", javaAndGo, false},
	{"compressed", "compressed bodies", allClients, false},
	{"push-one", "push consumer, long polling", allClients, false},
	{"push-two", "rebalance as members leave and join", javaAndGo, false},
	{"broadcast", "broadcasting", javaAndGo, false},
	{"tags", "tags", allClients, false},
	{"consumer-restart", "resuming from committed offsets", allClients, false},
	{"consumer-first", "consumer started before its topic exists", bothJava, false},
	{"pull", "pull consumer: statuses, long polling, offsets, search by time", javaAndGo, false},
	{"pull-all", "pulling whole topics: all, new, by tag", []string{"python"}, false},
	{"lite", "lite pull: subscribe, commit, assign", bothJava, false},
	{"seek", "lite pull: seek to start, middle, end, timestamp", bothJava, false},
	{"delay", "delay levels 1 to 3", withPython, false},
	{"timer", "timer messages and recall", []string{"java-5.5.0", "java-5.5.0 binary"}, false},
	{"retry", "retries of failed deliveries", javaAndGo, false},
	{"dead-letter", "dead-letter queue", javaAndGo, false},
	{"orderly", "orderly consumption: locks, suspension, handover", javaAndGo, false},
	{"ordered", "ordered sends by sharding key", []string{"python"}, false},
	{"request-reply", "request-reply: single, concurrent, timeout", javaAndGo, false},
	{"reset", "offset reset with the consumer online", javaAndGo, false},
	{"where", "start offset of a new group", javaAndGo, false},
	{"strategies", "circle and consistent hash allocation", javaAndGo, false},
	{"heartbeats", "fingerprint heartbeats, subscription changes, unregistration", []string{"java-5.5.0", "java-5.5.0 binary"}, false},
	{"config-check", "client configuration check: tags and SQL92", bothJava, false},
	{"relay", "running info, consume directly, consumer status", bothJava, false},
	{"time-span", "consume time span of a group", bothJava, false},
	{"clone", "cloning offsets, by the tool and by the broker", bothJava, false},
	{"skip", "skipping a backlog with the consumer online", bothJava, false},
	{"trace", "message trace of producer and consumer", bothJava, false},
	{"light", "LMQ and lite topic properties with those features disabled", bothJava, false},
	{"sql92", "push consumers with SQL92 selectors", jsonJava, true},
	{"trimmed", "start offset of a new group after retention", append(slices.Clone(jsonJava), "go"), true},
	{"transaction", "transactions: committed, rolled back, checked", append(slices.Clone(jsonJava), "go"), true},
	{"restart", "broker restart after SIGTERM and SIGKILL", append(slices.Clone(jsonJava), "go"), true},
}

// ScenariosOf returns the scenarios that a client runs in one process.
func ScenariosOf(client string) (names []string) {
	for _, row := range scenarioTable {
		if !row.ownTest && slices.Contains(row.clients, client) {
			names = append(names, row.name)
		}
	}
	return names
}

// outcomes maps "scenario column" to whether it passed with every broker configuration.
var outcomes = struct {
	mu     sync.Mutex
	passed map[string]bool
}{passed: map[string]bool{}}

const (
	matrixFile  = "docs/reference/compatibility.md"
	matrixBegin = "<!-- matrix of clients: written by make interop-matrix -->\n"
	matrixEnd   = "<!-- end of the matrix -->\n"
)

// renderMatrix returns the table. Cells without a new result keep their old text, or show "?" if
// they have none.
func renderMatrix(old map[string]string, passed map[string]bool) string {
	var out strings.Builder
	out.WriteString("| scenario | | " + strings.Join(matrixColumns, " | ") + " |\n")
	out.WriteString("| --- " + strings.Repeat("| --- ", 1+len(matrixColumns)) + "|\n")
	for _, row := range scenarioTable {
		fmt.Fprintf(&out, "| %s | `%s` |", row.about, row.name)
		for _, column := range matrixColumns {
			cell := row.name + " " + column
			text, before := "?", old[cell]
			if ok, decided := passed[cell]; decided && ok {
				text = "passes"
			} else if decided {
				text = "FAILS"
			} else if column != "apache" && !slices.Contains(row.clients, column) {
				text = "–"
			} else if before != "" && before != "–" {
				text = before
			}
			out.WriteString(" " + text + " |")
		}
		out.WriteString("\n")
	}
	return out.String()
}

// parseMatrix returns the cells of a table, keyed by "scenario column".
func parseMatrix(text string) map[string]string {
	cells := map[string]string{}
	var columns []string
	for line := range strings.Lines(text) {
		parts := strings.Split(strings.Trim(strings.TrimSpace(line), "|"), "|")
		for i := range parts {
			parts[i] = strings.Trim(strings.TrimSpace(parts[i]), "`")
		}
		if columns == nil {
			columns = parts
			continue
		}
		for i := 2; i < min(len(parts), len(columns)); i++ {
			cells[parts[1]+" "+columns[i]] = parts[i]
		}
	}
	return cells
}

// cutMatrix splits the document around its table.
func cutMatrix(document string) (before, table, after string, err error) {
	before, rest, begun := strings.Cut(document, matrixBegin)
	table, after, ended := strings.Cut(rest, matrixEnd)
	if !begun || !ended {
		return "", "", "", fmt.Errorf("%s has no matrix of clients", matrixFile)
	}
	return before, table, after, nil
}

// writeMatrix updates matrixFile, which is at path, with the outcomes of this run.
func writeMatrix(path string) error {
	document, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	before, table, after, err := cutMatrix(string(document))
	if err != nil {
		return err
	}
	outcomes.mu.Lock()
	defer outcomes.mu.Unlock()
	table = renderMatrix(parseMatrix(table), outcomes.passed)
	return os.WriteFile(path, []byte(before+matrixBegin+table+matrixEnd+after), 0o644)
}
