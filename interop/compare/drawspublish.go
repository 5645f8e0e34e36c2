package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	benchreport "peregrine/bench/report"
)

// publish replaces the draws in the documents. The chart has the ratios, so the table has only the
// figures.
func (rep *drawsReport) publish(conditions string) error {
	rep = rep.withoutOtherBuilds()
	rates, _ := rep.advantages(0)
	if len(rates) == 0 {
		return errors.New("no draw has figures for both Apache and peregrine, so nothing was published")
	}
	names := rep.sideNames()
	jit := column{"Apache's JIT, %", func(res result) string { return grouped(100 * res.medians[0].jit) }}
	table := render("draw", rep.rows(), []column{fieldColumn("messages/s", grouped, "rate"),
		fieldColumn("CPU per message, µs", figure, "cpu"),
		fieldColumn("p50, ms", figure, "p50"), fieldColumn("p99, ms", figure, "p99"), jit})
	text := fmt.Sprintf("%s\nCells list %s.\n%s\n%s", table, strings.Join(names, " / "), conditions, rep.summary(names[:1]))
	err := errors.Join(publish(resultsFile, "draws", text), os.WriteFile(drawsChartFile, rep.chart(), 0o644))
	for _, language := range []readmeLanguage{inEnglish, inChinese} {
		sentence := fmt.Sprintf(language.draws, len(rep.results), benchreport.Median(rates), slices.Min(rates))
		for side, name := range names {
			hasPassed := func(res drawResult) bool { return len(res.Sides[side].Median.problems) == 0 }
			if failed := len(slices.DeleteFunc(slices.Clone(rep.results), hasPassed)); failed > 0 {
				sentence += fmt.Sprintf(language.failedDraws, name, failed)
			}
		}
		err = errors.Join(err, publish(language.file, "draws", sentence+"\n"))
	}
	return err
}

// withoutOtherBuilds keeps Apache and the new build. In the documents, a failure of an earlier
// release would read as a failure of the release that they describe.
func (rep *drawsReport) withoutOtherBuilds() *drawsReport {
	kept := &drawsReport{flags: rep.flags}
	for _, res := range rep.results {
		res.Sides = []sideResult{res.Sides[0], res.Sides[len(res.Sides)-1]}
		kept.results = append(kept.results, res)
	}
	return kept
}
