package generator

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	"peregrine/bench/report"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// BrokerState holds the settings and the runtime info of a broker.
type BrokerState map[string]string

const LogEndKey = "commitLogMaxOffset"

// DescribeBroker uses a new connection, because brokers close a connection after two idle minutes.
func DescribeBroker(o *Options) (BrokerState, error) {
	c, err := DialControl(o.Addr, o.Security)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	_, info, err := runtimeInfo(c)
	if err != nil {
		return nil, err
	}
	if info[LogEndKey] == "" {
		return nil, fmt.Errorf("%s does not report the size of its log, %s", o.Addr, LogEndKey)
	}
	settings, err := brokerSettings(c)
	maps.Copy(info, settings)
	return info, err
}

// Number returns a positive numeric entry, or otherwise.
func (b BrokerState) Number(key string, otherwise float64) float64 {
	if v, err := strconv.ParseFloat(b[key], 64); err == nil && v > 0 {
		return v
	}
	return otherwise
}

// Disk returns what is used of the log's disk, and what the broker may still use. Both are 0 if the
// broker does not report them.
func (b BrokerState) Disk() (used, free float64) {
	// The entry looks like "Total : 251.0 GiB, Free : 56.0 GiB."
	totalText, freeText, _ := strings.Cut(strings.TrimPrefix(b["commitLogDirCapacity"], "Total : "), ", Free : ")
	total, _ := humanize.ParseBytes(totalText)
	unused, _ := humanize.ParseBytes(strings.TrimSuffix(freeText, "."))
	// Only peregrine tells how much of the unused space is not reserved for root.
	return float64(total) - float64(unused), b.Number("peregrineUsableBytes", float64(unused))
}

// BrokerSamples has a broker's runtime info at many times, oldest first.
type BrokerSamples []BrokerSample

type BrokerSample struct {
	At   time.Time
	Info BrokerState
}

// SampleBroker takes samples until stop is called. After an error it goes on.
func SampleBroker(o *Options) (stop func() BrokerSamples) {
	const gapMin, countMax = 250 * time.Millisecond, 1000
	ctx, cancel := context.WithCancel(context.Background())
	var samples BrokerSamples
	var sampling sync.WaitGroup
	sampling.Go(func() {
		c, err := DialControl(o.Addr, o.Security)
		if err != nil {
			return
		}
		defer c.Close()
		for loop.Sleep(ctx, max(gapMin, o.Duration/countMax)) {
			if _, info, err := runtimeInfo(c); err == nil {
				samples = append(samples, BrokerSample{time.Now(), info})
			}
		}
	})
	return func() BrokerSamples {
		cancel()
		sampling.Wait()
		return samples
	}
}

// ends returns the first and the last sample of a period that have a key. ok is false unless there
// are two such samples.
func (all BrokerSamples) ends(key string, from time.Time, length time.Duration) (first, last BrokerSample, ok bool) {
	within := slices.DeleteFunc(slices.Clone(all), func(s BrokerSample) bool {
		return s.Info[key] == "" || s.At.Before(from) || s.At.After(from.Add(length))
	})
	if len(within) < 2 {
		return first, last, false
	}
	return within[0], within[len(within)-1], true
}

// Rate returns by how much a counter has grown each second during a period, or nil.
func (all BrokerSamples) Rate(key string, from time.Time, length time.Duration) *float64 {
	first, last, ok := all.ends(key, from, length)
	if !ok {
		return nil
	}
	return new((last.Info.Number(key, 0) - first.Info.Number(key, 0)) / last.At.Sub(first.At).Seconds())
}

// Busy returns the share of a period in which each stage of the broker was working.
func (all BrokerSamples) Busy(from time.Time, length time.Duration) map[report.Stage]float64 {
	first, last, _ := all.ends(wire.RuntimeBusyTimes, from, length)
	readingOf := func(s BrokerSample) reading {
		return reading{at: s.At, busy: []map[report.Stage]time.Duration{busyTimesOf(s.Info)}}
	}
	return usageBetween(readingOf(first), readingOf(last), readingOf(last)).busy
}
