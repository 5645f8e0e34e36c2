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
	fields           []string // see sample.fields; all have the same unit
	english, chinese string   // titles, in which p99Placeholder stands for the bound
}

const p99Placeholder = "BOUND"

var latencyFields, cpuField, rateField = []string{"p50", "p99"}, []string{"cpu"}, []string{"rate"}

var readmeLines = []readmeLine{
	{pullApplicationRow, latencyFields, "Java application's p50 / p99: pull", "Java 应用的 p50 / p99：Pull"},
	{popApplicationRow, latencyFields, "… POP", "……POP"},
	{grpcApplicationRow, latencyFields, "… gRPC", "……gRPC"},
	{threeNodesRow, latencyFields, "three nodes with TLS and ACL: p50 / p99", "启用 TLS 和 ACL 的三节点集群：p50 / p99"},
	{pullApplicationRow, cpuField, "broker's CPU per message: pull", "Broker 每条消息的 CPU 时间：Pull"},
	{popApplicationRow, cpuField, "… POP", "……POP"},
	{grpcApplicationRow, cpuField, "… gRPC", "……gRPC"},
	{threeNodesRow, cpuField, "… master of the three nodes", "……三节点集群的 Master"},
	{highestRateRow, rateField, "highest rate of 1 KiB with a p99 under BOUND ms", "1 KiB 消息在 p99 低于 BOUND ms 时的最高速率"},
	{pipelinedRow, rateField, "pipelined sends of 128 B", "流水线发送 128 B 消息"},
	{largeGRPCRow, rateField, "deliveries of 256 KiB by gRPC", "通过 gRPC 投递 256 KiB 消息"},
	{backlogRow, rateField, "a backlog of 1 KiB messages from the disk", "从磁盘读取堆积的 1 KiB 消息"},
}

// readmeLanguage holds the words of the README's table.
type readmeLanguage struct {
	file, heading, ratio, failed, notWarm, loss string
	defaultMode, asyncMode                      string // the sentences above the two tables
	footprint                                   string // a sentence with the memory, and then the start time
	draws                                       string // a sentence with the number of draws, the median ratio and the worst ratio
	failedDraws                                 string // a sentence with the name of a broker, and the number of its failed draws
	title                                       func(readmeLine) string
}

var (
	inEnglish = readmeLanguage{file: readmeFile, heading: "measurement", ratio: "times better", failed: "failed", notWarm: "not warm",
		loss: "a loss",
		defaultMode: "**With peregrine's default,** `SYNC_FLUSH`, a send waits for the disk. " +
			"Apache's default is `ASYNC_FLUSH`, which does not wait.",
		asyncMode: "**With** `ASYNC_FLUSH` **on both brokers,** a power cut can lose acknowledged messages.",
		footprint: "With those applications, peregrine's RssAnon was at most %s. It started in %s.",
		draws: "In [%d random workloads](docs/reference/performance.md#drawn-workloads), peregrine's median rate was %.2f " +
			"times Apache's, and **its worst\n%.2f times**.",
		failedDraws: " %s failed in %d of the workloads.",
		title:       func(line readmeLine) string { return line.english }}
	inChinese = readmeLanguage{file: chineseReadmeFile, heading: "测量项", ratio: "优势倍数", failed: "失败", notWarm: "未充分预热",
		loss:        "不如 Apache",
		defaultMode: "**peregrine 的默认模式**是 `SYNC_FLUSH`，每次发送都等待落盘。Apache 的默认模式是 `ASYNC_FLUSH`，不等待落盘。",
		asyncMode:   "**两个 Broker 都使用** `ASYNC_FLUSH` 时，断电可能丢失已确认的消息。",
		footprint:   "在这些应用的负载下，peregrine 的 RssAnon 最多为 %s。它的启动时间为 %s。",
		draws: "在 [%d 种随机负载](../reference/performance.md#drawn-workloads)中，peregrine 的速率与 Apache 之比的中位数为\n" +
			"%.2f，**最差为 %.2f**。",
		failedDraws: "%s 在其中 %d 种负载中失败。",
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

// median returns the zero sample if the side has not run in the row.
func (rep *readmeReport) median(r *row, side string) sample { return medianOf(rep.samples[r][side]) }

// lines returns the lines whose rows have run.
func (rep *readmeReport) lines() []readmeLine {
	return slices.DeleteFunc(slices.Clone(readmeLines), func(line readmeLine) bool { return rep.samples[line.row] == nil })
}

// tailResults returns the rows of the tail that have run. brokers are names without a flush mode.
func (rep *readmeReport) tailResults(brokers ...string) (results []result) {
	for _, r := range picturedRows {
		var samples [][]sample
		for _, name := range brokers {
			samples = append(samples, rep.samples[r][name+r.modeSuffix()])
		}
		if rep.samples[r] != nil {
			results = append(results, resultOf(r, samples))
		}
	}
	return results
}

// ratios returns how many times better own is than other in each field, and marks each loss.
func (language readmeLanguage) ratios(own, other sample, fields []string) string {
	var texts []string
	for _, field := range fields {
		switch ratio := advantage(own, other, field); {
		case own.hasFailed() || other.hasFailed() || ratio == 0:
			return "–"
		case ratio < 0.995:
			texts = append(texts, fmt.Sprintf("**%s (%s)**", figure(ratio), language.loss))
		default:
			texts = append(texts, figure(ratio))
		}
	}
	return strings.Join(texts, " / ")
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

// comparison returns a table of one peregrine, with the figures and the ratios of other sides.
func (rep *readmeReport) comparison(language readmeLanguage, own string, others ...string) string {
	heading := []string{language.heading, titleOfSide(own)}
	for _, other := range others {
		heading = append(heading, titleOfSide(other), language.ratio)
	}
	var lines [][]string
	for _, line := range rep.lines() {
		m := rep.median(line.row, own)
		cells := []string{rep.title(line, language), language.cell(m, line.fields...)}
		for _, name := range others {
			other := rep.median(line.row, name)
			cells = append(cells, language.cell(other, line.fields...), language.ratios(m, other, line.fields))
		}
		lines = append(lines, cells)
	}
	return markdownTable(heading, lines)
}

var titleOfSide = strings.NewReplacer(apacheName, "Apache "+apacheVersion, earlierName, "previous release", "4-loops", "four event loops",
	syncSuffix, ", SYNC_FLUSH", asyncSuffix, ", ASYNC_FLUSH").Replace

// tables returns the README's tables, and the figures that have no ratio. Apache's memory and start
// time mostly show the heap that it is given, so a ratio would be no result.
func (rep *readmeReport) tables(language readmeLanguage) string {
	var largest sample
	for _, r := range readmeRows {
		if r.isApplication() {
			largest.anon = max(largest.anon, rep.median(r, peregrineSyncName).anon)
		}
	}
	start := rep.median(startRow, peregrineSyncName)
	return language.defaultMode + "\n\n" + rep.comparison(language, peregrineSyncName, apacheSyncName, apacheAsyncName) + "\n" +
		language.asyncMode + "\n\n" + rep.comparison(language, peregrineAsyncName, apacheAsyncName) + "\n" +
		fmt.Sprintf(language.footprint, language.cell(largest, "anon"), language.cell(start, "downtime")) + "\n"
}

// detailSides are the columns of the results page.
var detailSides = []string{peregrineSyncName, earlierName + syncSuffix, apacheSyncName, fourLoopsName,
	peregrineAsyncName, earlierName + asyncSuffix, apacheAsyncName}

// describeRounds returns the median of a side's rounds, and then the lowest and the highest round.
func describeRounds(rounds []sample, field string) string {
	median := medianOf(rounds)
	if *median.fields()[field] == 0 || median.hasFailed() {
		return inEnglish.cell(median, field)
	}
	byFigure := func(a, b sample) int { return cmp.Compare(*a.fields()[field], *b.fields()[field]) }
	lowest, highest := slices.MinFunc(rounds, byFigure), slices.MaxFunc(rounds, byFigure)
	return fmt.Sprintf("%s (%s to %s)", inEnglish.cell(median, field), lowest.withUnit(field), highest.withUnit(field))
}

func (rep *readmeReport) roundsTable() string {
	heading := []string{"median (lowest to highest round)"}
	for _, name := range detailSides {
		heading = append(heading, titleOfSide(name))
	}
	var lines [][]string
	for _, line := range rep.lines() {
		for _, field := range line.fields {
			cells := []string{fmt.Sprintf("`%s`: %s", line.row.name, field)}
			for _, name := range detailSides {
				cells = append(cells, describeRounds(rep.samples[line.row][name], field))
			}
			lines = append(lines, cells)
		}
	}
	return markdownTable(heading, lines)
}

// details returns the tables of the results page, with the conditions and all problems.
func (rep *readmeReport) details() string {
	text := rep.roundsTable() + "\n" + render("tail", rep.tailResults(apacheName, earlierName, peregrineName), tailColumns) +
		"\nEach cell of the tail lists Apache / the previous release / peregrine.\n" + rep.conditions + "\n"
	if p99 := rep.median(highestRateRow, peregrineSyncName).controlP99; p99 > 0 {
		text += fmt.Sprintf("- For the highest rate, the idle control had a p99 of %s ms.\n", figure(p99))
	}
	if share := rep.median(backlogRow, peregrineSyncName).bandwidthShare; share > 0 {
		text += fmt.Sprintf("- peregrine read the backlog at %.0f %% of the rate at which the disk reads the same files, "+
			"and Apache at %.0f %%.\n",
			100*share, 100*rep.median(backlogRow, apacheSyncName).bandwidthShare)
	}
	for _, r := range readmeRows {
		for _, name := range detailSides {
			if problems := rep.median(r, name).problems; len(problems) > 0 {
				text += fmt.Sprintf("- %s, in the row `%s`: %.300s.\n", titleOfSide(name), r.name, strings.Join(problems, "; "))
			}
		}
	}
	return text
}

func (rep *readmeReport) markdown() string { return rep.tables(inEnglish) + "\n" + rep.details() }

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
		publish(inEnglish.file, "readme", rep.tables(inEnglish)),
		publish(inChinese.file, "readme", rep.tables(inChinese)),
		publish(resultsFile, "readme", strings.TrimRight(rep.details(), "\n")+"\n"),
		os.WriteFile(latencyChartFile, rep.latencyChart(), 0o644))
}
