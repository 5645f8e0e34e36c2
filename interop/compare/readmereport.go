package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
)

// readmeLine is one line of the README's table, or of the results page. It shows figures of a row.
type readmeLine struct {
	row              *row
	side             string   // the peregrine that is compared with Apache
	fields           []string // see sample.fields; all have the same unit
	english, chinese string   // titles, in which p99Placeholder stands for the bound
}

const p99Placeholder = "BOUND"

var latencyFields, cpuField, rateField = []string{"p50", "p99"}, []string{"cpu"}, []string{"rate"}

var readmeLines = []readmeLine{
	{pullApplicationRow, peregrineName, latencyFields, "Java application's p50 / p99: pull", "Java 应用的 p50 / p99：Pull"},
	{popApplicationRow, peregrineName, latencyFields, "… POP", "……POP"},
	{grpcApplicationRow, peregrineName, latencyFields, "… gRPC", "……gRPC"},
	{pullApplicationRow, peregrineName, cpuField, "broker's CPU per message: pull", "Broker 每条消息的 CPU 时间：Pull"},
	{popApplicationRow, peregrineName, cpuField, "… POP", "……POP"},
	{grpcApplicationRow, peregrineName, cpuField, "… gRPC", "……gRPC"},
	{highestRateRow, peregrineName, rateField, "highest rate of 1 KiB with a p99 under BOUND ms", "1 KiB 消息在 p99 低于 BOUND ms 时的最高速率"},
	{pipelinedRow, peregrineName, rateField, "pipelined sends of 128 B", "流水线发送 128 B 消息"},
	{syncRow, peregrineName, rateField, "… with SYNC_FLUSH", "……使用 SYNC_FLUSH"},
	{largeGRPCRow, peregrineName, rateField, "deliveries of 256 KiB by gRPC", "通过 gRPC 投递 256 KiB 消息"},
	{backlogRow, peregrineName, rateField, "a backlog of 1 KiB messages from the disk", "从磁盘读取堆积的 1 KiB 消息"},
}

// fourLoopsLines are only on the results page. On two cores they show what further event loops
// cost, and not how a broker scales.
var fourLoopsLines = []readmeLine{
	{pullApplicationRow, fourLoopsName, cpuField, "CPU per message with four event loops: pull", ""},
	{popApplicationRow, fourLoopsName, cpuField, "… POP", ""},
	{grpcApplicationRow, fourLoopsName, cpuField, "… gRPC", ""},
}

// readmeLanguage holds the words of the README's table.
type readmeLanguage struct {
	file, heading, ratio, failed, notWarm string
	footprint                             string // a sentence with the memory, and then the start time
	draws                                 string // a sentence with the number of draws, the median ratio and the worst ratio
	failedDraws                           string // a sentence with their number
	title                                 func(readmeLine) string
}

var (
	inEnglish = readmeLanguage{file: readmeFile, heading: "measurement", ratio: "times better", failed: "failed", notWarm: "not warm",
		footprint: "With those applications, peregrine's RssAnon was at most %s. It started in %s.",
		draws: "In [%d short random workloads](docs/reference/performance.md#drawn-workloads), peregrine's median rate was %.2f " +
			"times Apache's, and **its worst\n%.2f times**.",
		failedDraws: " **A broker failed in %d of them.**",
		title:       func(line readmeLine) string { return line.english }}
	inChinese = readmeLanguage{file: chineseReadmeFile, heading: "测量项", ratio: "优势倍数", failed: "失败", notWarm: "未充分预热",
		footprint: "在这些应用的负载下，peregrine 的 RssAnon 最多为 %s。它的启动时间为 %s。",
		draws: "在 [%d 种短时间的随机负载](../reference/performance.md#drawn-workloads)中，peregrine 的速率与 Apache 之比的中位数为\n" +
			"%.2f，**最差为 %.2f**。",
		failedDraws: "**其中 %d 种负载有 Broker 失败。**",
		title:       func(line readmeLine) string { return line.chinese }}
)

// readmeReport holds the results of "compare readme".
type readmeReport struct {
	conditions string
	p99Bound   float64                      // of highestRateRow, in ms
	samples    map[*row]map[string][]sample // by the name of the side, and by round
}

func newReadmeReport() *readmeReport {
	return &readmeReport{p99Bound: p99Bounds[0], samples: map[*row]map[string][]sample{}}
}

func (rep *readmeReport) add(r *row, side string, rounds []sample) {
	if rep.samples[r] == nil {
		rep.samples[r] = map[string][]sample{}
	}
	rep.samples[r][side] = rounds
}

// addError records for one side that an error has ended the row. If the error was that of another
// broker, this side has no figures, but has not failed.
func (rep *readmeReport) addError(r *row, side string, err error) {
	var failed sideError
	if errors.As(err, &failed) && failed.side != side {
		rep.add(r, side, nil)
		return
	}
	firstLine, _, _ := strings.Cut(strings.TrimPrefix(err.Error(), side+": "), "\n")
	rep.add(r, side, []sample{{problems: []string{firstLine}}})
}

// readmeResult is a line with its samples. Both arrays have Apache first.
type readmeResult struct {
	readmeLine
	rounds  [2][]sample
	medians [2]sample
}

// results returns those of the lines whose rows have run.
func (rep *readmeReport) results(lines []readmeLine) (results []readmeResult) {
	for _, line := range lines {
		if bySide := rep.samples[line.row]; bySide != nil {
			apache, own := bySide[apacheName], bySide[line.side]
			results = append(results, readmeResult{line, [2][]sample{apache, own}, [2]sample{medianOf(apache), medianOf(own)}})
		}
	}
	return results
}

// tailResults returns those rows of the tail that have run, with Apache first.
func (rep *readmeReport) tailResults() (results []result) {
	for _, r := range picturedRows {
		if bySide := rep.samples[r]; bySide != nil {
			results = append(results, resultOf(r, [][]sample{bySide[apacheName], bySide[peregrineName]}))
		}
	}
	return results
}

func (res readmeResult) hasFailed() bool {
	return res.medians[0].hasFailed() || res.medians[1].hasFailed()
}

// ratio returns how many times better peregrine is in one field, or 0 if a side has failed.
func (res readmeResult) ratio(field string) float64 {
	if res.hasFailed() {
		return 0
	}
	return advantage(res.medians[1], res.medians[0], field)
}

func (res readmeResult) describeRatios() string {
	var ratios []float64
	for _, field := range res.fields {
		ratios = append(ratios, res.ratio(field))
	}
	return cmp.Or(figures(ratios...), "–")
}

// withUnit returns one of a sample's fields with its unit.
func (m sample) withUnit(field string) string {
	value := *m.fields()[field]
	switch {
	case value == 0:
		return "–"
	case field == "rate":
		return grouped(value) + "/s"
	case field == "downtime":
		return grouped(1000*value) + " ms"
	case field == "anon":
		return grouped(value) + " MiB"
	case field == "cpu":
		return grouped(value) + " µs"
	}
	return figure(value) + " ms"
}

// cell returns the fields of a median, and says if they cannot be trusted.
func (language readmeLanguage) cell(m sample, fields ...string) string {
	if m.hasFailed() {
		return "**" + language.failed + "**"
	}
	var texts []string
	for _, field := range fields {
		texts = append(texts, m.withUnit(field))
	}
	text := strings.Join(texts, " / ")
	if m.jit >= warmJITShare {
		text += " (" + language.notWarm + ")"
	}
	return text
}

func (rep *readmeReport) title(line readmeLine, language readmeLanguage) string {
	return strings.Replace(language.title(line), p99Placeholder, fmt.Sprint(rep.p99Bound), 1)
}

// table returns the README's table, and the figures that have no ratio. Apache's memory and start
// time mostly show the heap that it is given, so a ratio would be no result.
func (rep *readmeReport) table(language readmeLanguage) string {
	text := fmt.Sprintf("| %s | Apache %s | peregrine | %s |\n| --- | ---: | ---: | ---: |\n",
		language.heading, apacheVersion, language.ratio)
	var largest sample
	for _, res := range rep.results(readmeLines) {
		text += fmt.Sprintf("| %s | %s | %s | %s |\n", rep.title(res.readmeLine, language),
			language.cell(res.medians[0], res.fields...), language.cell(res.medians[1], res.fields...), res.describeRatios())
		if res.row.isApplication() {
			largest.anon = max(largest.anon, res.medians[1].anon)
		}
	}
	start := medianOf(rep.samples[startRow][peregrineName])
	return text + "\n" + fmt.Sprintf(language.footprint, language.cell(largest, "anon"), language.cell(start, "downtime")) + "\n"
}

// describeRounds returns the lowest and the highest figure of a side's rounds. Of a p50 and a p99
// it takes the p99, which varies more.
func (res readmeResult) describeRounds(side int) string {
	rounds, field := res.rounds[side], res.fields[len(res.fields)-1]
	if *res.medians[side].fields()[field] == 0 {
		return "–"
	}
	byFigure := func(a, b sample) int { return cmp.Compare(*a.fields()[field], *b.fields()[field]) }
	return slices.MinFunc(rounds, byFigure).withUnit(field) + " to " + slices.MaxFunc(rounds, byFigure).withUnit(field)
}

// details returns the tables of the results page, with the conditions and all problems.
func (rep *readmeReport) details() string {
	text := render("tail", rep.tailResults(), tailColumns) +
		"\n| measurement | Apache's rounds | peregrine's rounds | CPU per message, µs | p50, ms | p99, ms | Apache's JIT, % |\n" +
		"| --- | ---: | ---: | ---: | ---: | ---: | ---: |\n"
	for _, res := range rep.results(slices.Concat(readmeLines, fourLoopsLines)) {
		// The line of an application's latency already has the application's CPU time.
		if res.side == peregrineName && slices.Equal(res.fields, cpuField) {
			continue
		}
		apache, own := res.medians[0], res.medians[1]
		text += fmt.Sprintf("| %s | %s | %s | %s | %s | %s | %s |\n", rep.title(res.readmeLine, inEnglish),
			res.describeRounds(0), res.describeRounds(1),
			figures(apache.cpu, own.cpu), figures(apache.p50, own.p50), figures(apache.p99, own.p99), figures(100*apache.jit))
	}
	text += "\nCells with two medians list Apache / peregrine. The rounds of a latency are those of its p99.\n" + rep.conditions + "\n"
	if p99 := medianOf(rep.samples[highestRateRow][peregrineName]).controlP99; p99 > 0 {
		text += fmt.Sprintf("- For the highest rate, the idle control had a p99 of %s ms.\n", figure(p99))
	}
	for _, r := range readmeRows {
		for _, name := range []string{apacheName, peregrineName, fourLoopsName} {
			if problems := medianOf(rep.samples[r][name]).problems; len(problems) > 0 {
				text += fmt.Sprintf("- %s, in the row `%s`: %.300s.\n", name, r.name, strings.Join(problems, "; "))
			}
		}
	}
	return text
}

func (rep *readmeReport) markdown() string { return rep.table(inEnglish) + "\n" + rep.details() }

func (rep *readmeReport) failure() error {
	for _, bySide := range rep.samples {
		for _, rounds := range bySide {
			if slices.ContainsFunc(rounds, sample.hasFailed) {
				return errors.New("a row has failed; the list below the tables has the problem")
			}
		}
	}
	return nil
}

// publish writes every figure of the run to the documents.
func (rep *readmeReport) publish() error {
	return errors.Join(
		publish(inEnglish.file, "readme", rep.table(inEnglish)),
		publish(inChinese.file, "readme", rep.table(inChinese)),
		publish(resultsFile, "readme", strings.TrimRight(rep.details(), "\n")+"\n"),
		os.WriteFile(latencyChartFile, rep.latencyChart(), 0o644),
		os.WriteFile(readmeChartFile, rep.ratioChart(), 0o644))
}
