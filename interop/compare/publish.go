package main

import (
	"fmt"
	"os"
	"strings"
)

// The files that --write changes. The README's few figures are copied from resultsFile by hand.
const (
	resultsFile    = "docs/reference/performance.md"
	ratesChartFile = "docs/images/rates.svg"
	drawsChartFile = "docs/images/draws.svg"
)

// publish replaces the part of resultsFile that belongs to one benchmark.
func publish(benchmark, text string) error {
	page, err := os.ReadFile(resultsFile)
	if err != nil {
		return err
	}
	begin := fmt.Sprintf("<!-- written by make bench NAME=%s -->\n", benchmark)
	end := fmt.Sprintf("\n<!-- end of %s -->\n", benchmark)
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		return fmt.Errorf("%s lacks the lines %q and %q, between which the results belong", resultsFile, begin, end)
	}
	return os.WriteFile(resultsFile, []byte(before+begin+"\n"+text+end+after), 0o644)
}
