package main

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
)

// readmeLine is one line of the README's table. It shows one figure of a row.
type readmeLine struct {
	row              *row
	side             string // the peregrine that is compared with Apache
	field            string // see sample.fields
	english, chinese string // titles, in which p99Placeholder stands for the bound
}

const p99Placeholder = "BOUND"

var readmeLines = []readmeLine{
	{pullApplicationRow, peregrineName, "cpu", "CPU per message: Java application, pull", "每条消息的 CPU 时间：Java 应用，Pull"},
	{pullApplicationRow, fourLoopsName, "cpu", "… with four event loops", "……四个事件循环"},
	{popApplicationRow, peregrineName, "cpu", "CPU per message: Java application, POP", "每条消息的 CPU 时间：Java 应用，POP"},
	{popApplicationRow, fourLoopsName, "cpu", "… with four event loops", "……四个事件循环"},
	{grpcApplicationRow, peregrineName, "cpu", "CPU per message: Java application, gRPC", "每条消息的 CPU 时间：Java 应用，gRPC"},
	{grpcApplicationRow, fourLoopsName, "cpu", "… with four event loops", "……四个事件循环"},
	{highestRateRow, peregrineName, "rate", "highest rate of 1 KiB with a p99 under BOUND ms", "1 KiB 消息在 p99 低于 BOUND ms 时的最高速率"},
	{pipelinedRow, peregrineName, "rate", "pipelined sends of 128 B", "流水线发送 128 B 消息"},
	{syncRow, peregrineName, "rate", "… with SYNC_FLUSH", "……使用 SYNC_FLUSH"},
	{largeGRPCRow, peregrineName, "rate", "deliveries of 256 KiB by gRPC", "通过 gRPC 投递 256 KiB 消息"},
	{backlogRow, peregrineName, "rate", "a backlog of 1 KiB messages from the disk", "从磁盘读取堆积的 1 KiB 消息"},
	{startRow, peregrineName, "downtime", "time from the start to the first send", "从启动到首次发送成功的时间"},
	{startRow, peregrineName, "anon", "memory of an idle broker", "空闲 Broker 的内存"},
}

// readmeLanguage holds the words of the README's table.
type readmeLanguage struct {
	file, heading, ratio, failed, notWarm string
	title                                 func(readmeLine) string
}

var (
	inEnglish = readmeLanguage{file: readmeFile, heading: "measurement", ratio: "times better", failed: "failed", notWarm: "not warm",
		title: func(line readmeLine) string { return line.english }}
	inChinese = readmeLanguage{file: chineseReadmeFile, heading: "测量项", ratio: "优势倍数", failed: "失败", notWarm: "未充分预热",
		title: func(line readmeLine) string { return line.chinese }}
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

// results returns the lines whose rows have run.
func (rep *readmeReport) results() (results []readmeResult) {
	for _, line := range readmeLines {
		if bySide := rep.samples[line.row]; bySide != nil {
			apache, own := bySide[apacheName], bySide[line.side]
			results = append(results, readmeResult{line, [2][]sample{apache, own}, [2]sample{medianOf(apache), medianOf(own)}})
		}
	}
	return results
}

func (res readmeResult) hasFailed() bool {
	return res.medians[0].hasFailed() || res.medians[1].hasFailed()
}

// ratio returns how many times better peregrine is, or 0 if a side has failed.
func (res readmeResult) ratio() float64 {
	if res.hasFailed() {
		return 0
	}
	return advantage(res.medians[1], res.medians[0], res.field)
}

// format returns the line's figure in a sample, with its unit.
func (line readmeLine) format(m sample) string {
	value := *m.fields()[line.field]
	switch {
	case value == 0:
		return "–"
	case line.field == "rate":
		return grouped(value) + "/s"
	case line.field == "downtime":
		return grouped(1000*value) + " ms"
	case line.field == "anon":
		return grouped(value) + " MiB"
	}
	return grouped(value) + " µs"
}

func (res readmeResult) cell(side int, language readmeLanguage) string {
	m := res.medians[side]
	switch {
	case m.hasFailed():
		return "**" + language.failed + "**"
	case m.jit >= warmJITShare:
		return fmt.Sprintf("%s (%s)", res.format(m), language.notWarm)
	}
	return res.format(m)
}

func (rep *readmeReport) title(line readmeLine, language readmeLanguage) string {
	return strings.Replace(language.title(line), p99Placeholder, fmt.Sprint(rep.p99Bound), 1)
}

// table returns the README's table.
func (rep *readmeReport) table(language readmeLanguage) string {
	text := fmt.Sprintf("| %s | Apache %s | peregrine | %s |\n| --- | ---: | ---: | ---: |\n",
		language.heading, apacheVersion, language.ratio)
	for _, res := range rep.results() {
		ratio := "–"
		if res.ratio() > 0 {
			ratio = figure(res.ratio())
		}
		text += fmt.Sprintf("| %s | %s | %s | %s |\n", rep.title(res.readmeLine, language),
			res.cell(0, language), res.cell(1, language), ratio)
	}
	return text
}

// describeRounds returns the lowest and the highest figure of a side's rounds.
func (res readmeResult) describeRounds(side int) string {
	rounds := res.rounds[side]
	if *res.medians[side].fields()[res.field] == 0 {
		return "–"
	}
	byFigure := func(a, b sample) int { return cmp.Compare(*a.fields()[res.field], *b.fields()[res.field]) }
	return res.format(slices.MinFunc(rounds, byFigure)) + " to " + res.format(slices.MaxFunc(rounds, byFigure))
}

// details returns the table of the results page, with the conditions and all problems.
func (rep *readmeReport) details() string {
	text := "| measurement | Apache's rounds | peregrine's rounds | CPU per message, µs | p50, ms | p99, ms | Apache's JIT, % |\n" +
		"| --- | ---: | ---: | ---: | ---: | ---: | ---: |\n"
	var notes []string
	for _, res := range rep.results() {
		apache, own := res.medians[0], res.medians[1]
		text += fmt.Sprintf("| %s | %s | %s | %s | %s | %s | %s |\n", rep.title(res.readmeLine, inEnglish),
			res.describeRounds(0), res.describeRounds(1),
			figures(apache.cpu, own.cpu), figures(apache.p50, own.p50), figures(apache.p99, own.p99), figures(100*apache.jit))
		if own.controlP99 > 0 {
			notes = append(notes, fmt.Sprintf("- The idle control had a p99 of %s ms.\n", figure(own.controlP99)))
		}
		for side, name := range []string{apacheName, res.side} {
			problems := res.medians[side].problems
			note := fmt.Sprintf("- %s, in the row `%s`: %.300s.\n", name, res.row.name, strings.Join(problems, "; "))
			if len(problems) > 0 && !slices.Contains(notes, note) { // two lines can show the same row
				notes = append(notes, note)
			}
		}
	}
	return text + "\nCells with two medians list Apache / peregrine.\n" + rep.conditions + "\n" + strings.Join(notes, "")
}

func (rep *readmeReport) markdown() string { return rep.table(inEnglish) + "\n" + rep.details() }

func (rep *readmeReport) failure() error {
	if slices.ContainsFunc(rep.results(), readmeResult.hasFailed) {
		return errors.New("a row has failed; the list below the tables has the problem")
	}
	return nil
}

// Layout of the README's chart, in pixels.
const (
	readmeTop       = 76
	readmePitch     = 24
	readmeRatioX    = 400 // where a bar has the ratio 1
	readmePerTen    = 150 // the length of a bar for the ratio 10
	readmeBarLimit  = chartWidth - chartMargin - readmeRatioX
	readmeGridLines = 3 // for the ratios 1, 10 and 100
)

func (rep *readmeReport) chart() []byte {
	results := rep.results()
	bottom := readmeTop + len(results)*readmePitch
	c := newChart("How many times better than Apache RocketMQ "+apacheVersion,
		"The scale is logarithmic. A red bar to the left would be a loss.", bottom+chartMargin+4)
	for power := range readmeGridLines {
		x := readmeRatioX + power*readmePerTen
		fmt.Fprintf(c, "<path class=\"card\" d=\"M%d %dV%d\"/>\n", x, readmeTop-6, bottom-6)
		c.text("note", "middle", x, bottom+10, fmt.Sprint(math.Pow10(power), "×"))
	}
	for n, res := range results {
		top := readmeTop + n*readmePitch
		c.text("label", "start", chartMargin, top+barHeight-1, rep.title(res.readmeLine, inEnglish))
		c.ratioBar(readmeRatioX, top, res.ratio(), readmePerTen, readmeBarLimit)
		if res.hasFailed() {
			c.text("ratio", "start", readmeRatioX+5, top+barHeight-1, "FAILED")
		}
	}
	return c.finish()
}

// publish writes every figure of the run to the documents.
func (rep *readmeReport) publish() error {
	return errors.Join(
		publish(inEnglish.file, "readme", rep.table(inEnglish)),
		publish(inChinese.file, "readme", rep.table(inChinese)),
		publish(resultsFile, "readme", strings.TrimRight(rep.details(), "\n")+"\n"),
		os.WriteFile(readmeChartFile, rep.chart(), 0o644))
}
