package main

import (
	"fmt"
	"os"
	"strings"
)

// The files that --write changes.
const (
	readmeFile        = "README.md"
	chineseReadmeFile = "docs/zh/README.md"
	resultsFile       = "docs/reference/performance.md"
	latencyChartFile  = "docs/images/latency.svg"
	drawsChartFile    = "docs/images/draws.svg"
)

// publish replaces the part of a page that belongs to one benchmark.
func publish(file, benchmark, text string) error {
	page, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	begin := fmt.Sprintf("<!-- written by make bench NAME=%s -->\n", benchmark)
	end := fmt.Sprintf("\n<!-- end of %s -->\n", benchmark)
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		return fmt.Errorf("%s lacks the lines %q and %q, between which the results belong", file, begin, end)
	}
	return os.WriteFile(file, []byte(before+begin+"\n"+text+end+after), 0o644)
}
