package perf

import (
	"bufio"
	"math"
	"strconv"
	"strings"
)

// Kind is the type of a metric.
type Kind string

// Kinds of metrics.
const (
	Gauge     Kind = "gauge"
	Counter   Kind = "counter"
	Histogram Kind = "histogram"
)

// Page writes one scrape in the Prometheus text format. Its errors are those of the underlying
// writer, and are reported at the end.
type Page struct {
	w    *bufio.Writer
	name string // of the current family
}

// Family starts a metric. Its series must follow, and each name may occur only once.
func (p *Page) Family(name, help string, kind Kind) {
	p.name = name
	if help != "" {
		_, _ = p.w.WriteString("# HELP " + name + " " + helpEscaper.Replace(help) + "\n")
	}
	_, _ = p.w.WriteString("# TYPE " + name + " " + string(kind) + "\n")
}

// Sample writes one series of a gauge or counter. labels is a result of Labels.
func (p *Page) Sample(labels string, value float64) { p.line("", labels, nil, value) }

// Buckets writes one series of a histogram. bounds lists the ascending upper bounds without +Inf.
// counts is not cumulative, and has at least one more element.
func (p *Page) Buckets(labels string, bounds []float64, counts []uint64, sum float64) {
	var text [32]byte
	total := uint64(0)
	for i, n := range counts[:len(bounds)+1] {
		le := math.Inf(1)
		if total += n; i < len(bounds) {
			le = bounds[i]
		}
		p.line("_bucket", labels, appendNumber(text[:0], le), float64(total))
	}
	p.line("_sum", labels, nil, sum)
	p.line("_count", labels, nil, float64(total))
}

func (p *Page) line(suffix, labels string, le []byte, value float64) {
	b := append(append(p.w.AvailableBuffer(), p.name...), suffix...)
	if labels != "" || le != nil {
		b = append(append(b, '{'), labels...)
		if le != nil {
			if labels != "" {
				b = append(b, ',')
			}
			b = append(append(append(b, `le="`...), le...), '"')
		}
		b = append(b, '}')
	}
	_, _ = p.w.Write(append(appendNumber(append(b, ' '), value), '\n'))
}

func appendNumber(dst []byte, v float64) []byte {
	if v == math.Trunc(v) && math.Abs(v) < 1<<62 {
		return strconv.AppendInt(dst, int64(v), 10)
	}
	return strconv.AppendFloat(dst, v, 'g', -1, 64)
}

var (
	helpEscaper  = strings.NewReplacer(`\`, `\\`, "\n", `\n`)
	labelEscaper = strings.NewReplacer(`\`, `\\`, "\n", `\n`, `"`, `\"`)
)

// Labels appends alternating names and values to base, which is empty or an earlier result. The
// values may be any bytes.
func Labels(base string, pairs ...string) string {
	var text [256]byte
	b := append(text[:0], base...)
	for i := 0; i < len(pairs); i += 2 {
		if len(b) > 0 {
			b = append(b, ',')
		}
		b = append(append(b, pairs[i]...), '=', '"')
		b = append(append(b, labelEscaper.Replace(strings.ToValidUTF8(pairs[i+1], "\uFFFD"))...), '"')
	}
	return string(b)
}
