package interop

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestMatrixIsUpToDate(t *testing.T) {
	document, err := os.ReadFile("../" + matrixFile)
	if err != nil {
		t.Fatal(err)
	}
	_, table, _, err := cutMatrix(string(document))
	if err != nil {
		t.Fatal(err)
	}
	if problem := matrixProblem(table); problem != "" {
		t.Errorf("%s is out of date; run make interop-matrix: %s", matrixFile, problem)
	}
}

// matrixProblem returns "" if the table matches scenarioTable and all its cells pass, and otherwise
// describes the problem.
func matrixProblem(table string) string {
	if want := renderMatrix(parseMatrix(table), nil); table != want {
		return fmt.Sprintf("it shows\n%sthe scenarios are\n%s", table, want)
	}
	for cell, text := range parseMatrix(table) {
		if text != "passes" && text != "–" && !strings.Contains(text, "---") {
			return fmt.Sprintf("%s: %s", cell, text)
		}
	}
	return ""
}

func TestStaleMatrixIsDetected(t *testing.T) {
	all := map[string]bool{}
	for _, row := range scenarioTable {
		for _, client := range append(slices.Clone(row.clients), "apache") {
			all[row.name+" "+client] = true
		}
	}
	valid := renderMatrix(nil, all)
	if problem := matrixProblem(valid); problem != "" {
		t.Errorf("a complete table: %s", problem)
	}
	rejectsTable := func(what, because, table string) {
		t.Helper()
		if problem := matrixProblem(table); !strings.Contains(problem, because) {
			t.Errorf("%s: want a problem with %q, got %q", what, because, problem)
		}
	}
	all["delay go"] = false
	failing := renderMatrix(nil, all)
	rejectsTable("a failure", "delay go: FAILS", failing)
	if again := renderMatrix(parseMatrix(failing), nil); again != failing {
		t.Errorf("cells without a new result changed:\n%s\n%s", failing, again)
	}
	delete(all, "delay go")
	rejectsTable("never run", "delay go: ?", renderMatrix(nil, all))
	rejectsTable("a client left out", "the scenarios are", strings.Replace(valid, "passes | – | passes |", "– | – | passes |", 1))
	lines := slices.Collect(strings.Lines(valid))
	rejectsTable("a row too few", "the scenarios are", strings.Join(slices.Delete(slices.Clone(lines), 5, 6), ""))
	rejectsTable("a row too many", "the scenarios are", valid+strings.Replace(lines[5], "push", "shove", 1))
	rejectsTable("another column", "the scenarios are", strings.Replace(valid, " node |", " nodejs |", 1))
	rejectsTable("nothing", "the scenarios are", "")
}
