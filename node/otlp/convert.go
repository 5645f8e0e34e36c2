package otlp

import (
	"bytes"
	"iter"
	"maps"
	"math"
	"strings"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

// series is one label set of a metric at one time.
type series struct {
	family *dto.MetricFamily // without its series
	labels []*dto.LabelPair
	at     time.Time
	start  time.Time // of the point that was last made of the series
	value  float64   // the sum, for a histogram
	// bounds and counts are those of a histogram. counts is not cumulative, and has one more
	// element.
	bounds []float64
	counts []uint64
}

// parse yields the series of one metric after the other, since a parsed page would take ten times
// the memory of its text. It leaves out the metrics of the Go runtime and of the process.
func parse(page []byte, now time.Time) iter.Seq2[[]*series, error] {
	const start = "# HELP "
	return func(yield func([]*series, error) bool) {
		for text := range bytes.SplitSeq(bytes.TrimPrefix(page, []byte(start)), []byte("\n"+start)) {
			parser := expfmt.NewTextParser(model.UTF8Validation)
			families, err := parser.TextToMetricFamilies(strings.NewReader(start + string(text) + "\n"))
			var all []*series
			for name, family := range families {
				if strings.HasPrefix(name, "rocketmq_") || strings.HasPrefix(name, "peregrine_") {
					all = appendSeries(all, family, now)
				}
			}
			if !yield(all, err) {
				return
			}
		}
	}
}

func appendSeries(all []*series, family *dto.MetricFamily, now time.Time) []*series {
	for _, m := range family.Metric {
		// A series is a gauge, a counter or a histogram, so two of the three terms are 0.
		s := &series{family: family, labels: m.Label, at: now,
			value: m.GetGauge().GetValue() + m.GetCounter().GetValue() + m.GetHistogram().GetSampleSum()}
		var below uint64
		for _, bucket := range m.GetHistogram().GetBucket() {
			if !math.IsInf(bucket.GetUpperBound(), 1) {
				s.bounds = append(s.bounds, bucket.GetUpperBound())
			}
			s.counts = append(s.counts, bucket.GetCumulativeCount()-below)
			below = bucket.GetCumulativeCount()
		}
		all = append(all, s)
	}
	family.Metric = nil
	return all
}

// nameAndUnit undoes what the Prometheus exporter of Apache RocketMQ does, which appends the unit
// to a name that does not end with it.
func nameAndUnit(scraped string) (name, unit string) {
	switch {
	case !strings.HasPrefix(scraped, "rocketmq_"):
		return scraped, ""
	case scraped == "rocketmq_finish_message_latency_milliseconds":
		return "rocketmq_finish_message_latency", "ms"
	case strings.HasSuffix(scraped, "_behind_bytes"):
		return scraped, "bytes"
	}
	for _, unit := range []string{"milliseconds", "seconds", "bytes"} {
		if name, hasUnit := strings.CutSuffix(scraped, "_"+unit); hasUnit {
			return name, unit
		}
	}
	return scraped, ""
}

func (p *pusher) attributesOf(s *series) attribute.Set {
	var list []attribute.KeyValue
	for _, label := range s.labels {
		name, value := label.GetName(), label.GetValue()
		if strings.HasPrefix(name, "is_") && (value == "true" || value == "false") {
			list = append(list, attribute.Bool(name, value == "true"))
		} else {
			list = append(list, attribute.String(name, value))
		}
	}
	if p.Delta {
		list = append(list, attribute.String("aggregation", "delta")) // as Apache RocketMQ does
	}
	return attribute.NewSet(list...)
}

// metricsOf converts series, of which those of one metric are adjacent.
func (p *pusher) metricsOf(batch []*series) (list []metricdata.Metrics) {
	for len(batch) > 0 {
		family := batch[0].family
		n := 1
		for n < len(batch) && batch[n].family == family {
			n++
		}
		name, unit := nameAndUnit(family.GetName())
		list = append(list, metricdata.Metrics{Name: name, Unit: unit, Description: family.GetHelp(), Data: p.dataOf(batch[:n])})
		batch = batch[n:]
	}
	return list
}

func (p *pusher) dataOf(all []*series) metricdata.Aggregation {
	temporality := metricdata.CumulativeTemporality
	if p.Delta {
		temporality = metricdata.DeltaTemporality
	}
	var points []metricdata.DataPoint[float64]
	var histograms []metricdata.HistogramDataPoint[float64]
	for _, s := range all {
		base := p.baseOf(s)
		s.start = base.at
		if s.counts == nil {
			points = append(points, metricdata.DataPoint[float64]{Attributes: p.attributesOf(s), StartTime: base.at, Time: s.at,
				Value: s.value - base.value})
			continue
		}
		h := metricdata.HistogramDataPoint[float64]{Attributes: p.attributesOf(s), StartTime: base.at, Time: s.at, Bounds: s.bounds,
			Sum: s.value - base.value}
		for i, n := range s.counts {
			h.BucketCounts = append(h.BucketCounts, n-base.counts[i])
			h.Count += n - base.counts[i]
		}
		histograms = append(histograms, h)
	}
	switch all[0].family.GetType() {
	case dto.MetricType_HISTOGRAM:
		return metricdata.Histogram[float64]{DataPoints: histograms, Temporality: temporality}
	case dto.MetricType_COUNTER:
		return metricdata.Sum[float64]{DataPoints: points, Temporality: temporality, IsMonotonic: true}
	}
	return metricdata.Gauge[float64]{DataPoints: points}
}

// baseOf returns what to subtract from s, and from when the result counts. That is zero unless the
// collector has an earlier total and gets differences.
func (p *pusher) baseOf(s *series) *series {
	zero := &series{at: p.since, counts: make([]uint64, len(s.counts))}
	last := p.pushed[s.key()]
	if last == nil {
		return zero
	}

	// The totals begin again with a topic that is created again, and when the broker changes its
	// role.
	hasRestarted := s.value < last.value
	for i, n := range s.counts {
		hasRestarted = hasRestarted || n < last.counts[i]
	}
	switch {
	case hasRestarted:
		zero.at = last.at
	case p.Delta:
		return last
	default:
		zero.at = last.start
	}
	return zero
}

func (s *series) key() string {
	parts := []string{s.family.GetName()}
	for _, label := range s.labels {
		parts = append(parts, label.GetName(), label.GetValue())
	}
	return strings.Join(parts, "\xff") // \xff occurs in no valid UTF-8, so keys cannot collide
}

func (p *pusher) remember(batch []*series) {
	for _, s := range batch {
		if s.family.GetType() != dto.MetricType_GAUGE {
			p.pushed[s.key()] = &series{at: s.at, start: s.start, value: s.value, counts: s.counts}
		}
	}
}

// forgetBefore drops the totals of series that are gone, so that they are as bounded as the page.
func (p *pusher) forgetBefore(now time.Time) {
	maps.DeleteFunc(p.pushed, func(_ string, s *series) bool { return s.at.Before(now) })
}
