package bench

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

	"peregrine/internal/loop"
)

// brokerState holds the settings and the runtime info of a broker.
type brokerState map[string]string

const logEndKey = "commitLogMaxOffset"

// describeBroker uses a new connection, because brokers close a connection after two idle minutes.
func describeBroker(o *Options) (brokerState, error) {
	c, err := dialControl(o.Addr, o.Security)
	if err != nil {
		return nil, err
	}
	defer c.close()
	_, info, err := runtimeInfo(c)
	if err != nil {
		return nil, err
	}
	if info[logEndKey] == "" {
		return nil, fmt.Errorf("%s does not report the size of its log, %s", o.Addr, logEndKey)
	}
	settings, err := brokerSettings(c)
	maps.Copy(info, settings)
	return info, err
}

// number returns a positive numeric entry, or otherwise.
func (b brokerState) number(key string, otherwise float64) float64 {
	if v, err := strconv.ParseFloat(b[key], 64); err == nil && v > 0 {
		return v
	}
	return otherwise
}

// disk returns what is used of the log's disk, and what the broker may still use. Both are 0 if the
// broker does not report them.
func (b brokerState) disk() (used, free float64) {
	// The entry looks like "Total : 251.0 GiB, Free : 56.0 GiB."
	totalText, freeText, _ := strings.Cut(strings.TrimPrefix(b["commitLogDirCapacity"], "Total : "), ", Free : ")
	total, _ := humanize.ParseBytes(totalText)
	unused, _ := humanize.ParseBytes(strings.TrimSuffix(freeText, "."))
	// Only peregrine tells how much of the unused space is not reserved for root.
	return float64(total) - float64(unused), b.number("peregrineUsableBytes", float64(unused))
}

// brokerSamples has a broker's runtime info at many times, oldest first.
type brokerSamples []brokerSample

type brokerSample struct {
	at   time.Time
	info brokerState
}

// sampleBroker takes samples until stop is called. After an error it goes on.
func sampleBroker(o *Options) (stop func() brokerSamples) {
	const gapMin, countMax = 250 * time.Millisecond, 1000
	ctx, cancel := context.WithCancel(context.Background())
	var samples brokerSamples
	var sampling sync.WaitGroup
	sampling.Go(func() {
		c, err := dialControl(o.Addr, o.Security)
		if err != nil {
			return
		}
		defer c.close()
		for loop.Sleep(ctx, max(gapMin, o.Duration/countMax)) {
			if _, info, err := runtimeInfo(c); err == nil {
				samples = append(samples, brokerSample{time.Now(), info})
			}
		}
	})
	return func() brokerSamples {
		cancel()
		sampling.Wait()
		return samples
	}
}

// rate returns by how much a counter has grown each second during a period, or nil.
func (all brokerSamples) rate(key string, from time.Time, length time.Duration) *float64 {
	within := slices.DeleteFunc(slices.Clone(all), func(s brokerSample) bool {
		return s.info[key] == "" || s.at.Before(from) || s.at.After(from.Add(length))
	})
	if len(within) < 2 {
		return nil
	}
	first, last := within[0], within[len(within)-1]
	return new((last.info.number(key, 0) - first.info.number(key, 0)) / last.at.Sub(first.at).Seconds())
}
