// Command gotest runs `go test` with its arguments. It prints the result of each package, the
// output of tests that did not pass, and the 20 slowest tests. Unlike `go test`, it fails if no
// test has run, as when the pattern of -run is misspelled.
package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// event is a line of `go test -json`.
type event struct {
	Action, Package, Test, Output string
	Elapsed                       float64 // seconds
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "FAIL: go test:", err)
		os.Exit(1)
	}
}

func run() error {
	cmd := exec.Command("go", append([]string{"test", "-json"}, os.Args[1:]...)...)
	cmd.Stderr = os.Stderr
	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	return errors.Join(report(os.Stdout, events), events.Close(), cmd.Wait())
}

func report(w io.Writer, events io.Reader) error {
	output := map[string][]event{} // by package, until it ends
	finished := map[[2]string]bool{}
	isUnmatched := map[string]bool{} // the packages in which -run matches nothing
	var timed []event
	for dec := json.NewDecoder(events); dec.More(); {
		var e event
		if err := dec.Decode(&e); err != nil {
			return err
		}
		ended := e.Action == "pass" || e.Action == "fail"
		if strings.HasPrefix(e.Output, "testing: warning: no tests to run") {
			isUnmatched[e.Package] = true
		}
		switch {
		case e.Action == "build-output":
			fmt.Fprint(w, e.Output)
		case e.Action == "output" && e.Output != "PASS\n" && !strings.HasPrefix(e.Output, "=== "):
			output[e.Package] = append(output[e.Package], e)
		case ended && e.Test != "":
			finished[[2]string{e.Package, e.Test}] = true
			// Go files a race report under the test that has last printed, which may pass.
			hasRaceReport := func(line event) bool { return line.Test == e.Test && line.Output == "WARNING: DATA RACE\n" }
			// Print at once, since the package may run for another half hour.
			if e.Action == "fail" || slices.ContainsFunc(output[e.Package], hasRaceReport) {
				printOutput(w, output[e.Package], e.Test)
			}
			if !strings.Contains(e.Test, "/") {
				timed = append(timed, e)
			}
		case ended:
			for _, line := range output[e.Package] {
				if !finished[[2]string{e.Package, line.Test}] {
					fmt.Fprint(w, line.Output)
				}
			}
			delete(output, e.Package)
		}
	}
	// With -run TestName/misspelled, TestName itself starts and passes.
	timed = slices.DeleteFunc(timed, func(e event) bool { return isUnmatched[e.Package] })
	if len(timed) == 0 {
		return errors.New("no test has run; check the packages and the pattern of -run, and whether the tests need a build tag")
	}
	slices.SortFunc(timed, func(a, b event) int { return cmp.Compare(b.Elapsed, a.Elapsed) })
	fmt.Fprintln(w, "\nSlowest tests:")
	for _, e := range timed[:min(20, len(timed))] {
		fmt.Fprintf(w, "%7.1fs  %s %s\n", e.Elapsed, e.Package, e.Test)
	}
	return nil
}

func printOutput(w io.Writer, lines []event, test string) {
	for _, line := range lines {
		if line.Test == test {
			fmt.Fprint(w, line.Output)
		}
	}
}
