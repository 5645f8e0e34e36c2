package generator

import (
	"peregrine/bench/measure"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
)

// histogramLog writes interval histograms in the HdrHistogram log format, which the usual plotters
// read.
type histogramLog struct {
	w *hdr.HistogramLogWriter
}

func (l *histogramLog) begin(startMs int64, comment string) error {
	if err := l.w.OutputComment("[" + comment + "]"); err != nil {
		return err
	}
	if err := l.w.OutputLogFormatVersion(); err != nil {
		return err
	}
	l.w.SetBaseTime(startMs)
	if err := l.w.OutputBaseTime(startMs); err != nil {
		return err
	}
	if err := l.w.OutputStartTime(startMs); err != nil {
		return err
	}
	return l.w.OutputLegend()
}

// write logs an interval after the warm-up. The primary histogram is untagged; response and service
// times, if different, follow with tags.
func (l *histogramLog) write(r *run, iv *measure.Interval) error {
	if iv.StartNs < r.warmNs {
		return nil
	}
	primary := iv.Primary()
	for _, part := range []struct {
		tag string
		h   *hdr.Histogram
	}{{"", primary}, {"response", iv.Response}, {"service", iv.Service}} {
		isEmpty := part.h == nil || part.h.TotalCount() == 0
		repeatsPrimary := part.h == primary && part.tag != ""
		if isEmpty || repeatsPrimary {
			continue
		}
		part.h.SetStartTimeMs(r.epochMs(iv.StartNs))
		part.h.SetEndTimeMs(r.epochMs(iv.EndNs))
		part.h.SetTag(part.tag)
		if err := l.w.OutputIntervalHistogram(part.h); err != nil {
			return err
		}
	}
	return nil
}
