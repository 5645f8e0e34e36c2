package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/bench/generator"
	"peregrine/bench/measure"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// smallLogFileBytes lets a third of the volume fill a log file in 6.5 s.
	smallLogFileBytes = 256 << 20
	// otherLoadTime is the length of each load before the sends of the row pipelined-after.
	otherLoadTime = 500 * time.Millisecond
	// backlogMargin keeps the backlog from ending before the run does, even at the full bandwidth.
	backlogMargin = 1.1
)

func (d *durableComparison) measureSends(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	return d.measureGenerated(ctx, s, r, duration, "")
}

// measureSendsAfterOtherLoads finds a broker that stays slow after another kind of load. The other
// loads come right before each run, because a broker could recover while the other sides run.
func (d *durableComparison) measureSendsAfterOtherLoads(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	deliveries := smallApplication{Addr: s.Addr(), Rate: 10_000, Duration: otherLoadTime, IsPoisson: true}
	delivered, deliveriesErr := deliveries.measure(ctx, nothingBeside)
	_, sendersErr := runBlockingSenders(ctx, s.Addr(), 16, otherLoadTime)
	produced, producerErr := d.measureSends(ctx, s, producerLoad, otherLoadTime)
	if err := errors.Join(deliveriesErr, sendersErr, producerErr); err != nil {
		return sample{}, fmt.Errorf("the other loads: %w", err)
	}
	m, err := d.measureSends(ctx, s, r, duration)
	m.addProblems(delivered)
	m.addProblems(produced)
	return m, err
}

func (d *durableComparison) measureBlockingSenders(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	return runBlockingSenders(ctx, s.Addr(), r.durable.senders, duration)
}

// runBlockingSenders sends as the threads of an application do: they share a connection, and each
// writes its next request when it has its own response. bench would write the requests of a
// connection together, and so hide a broker that lets the senders split into groups that take
// turns.
func runBlockingSenders(ctx context.Context, addr string, senders int, duration time.Duration) (m sample, err error) {
	conn, err := client.Dial(addr, wire.EncodingBinary, drainMax)
	if err != nil {
		return m, err
	}
	c := client.New(conn, client.Options{Timeout: drainMax})
	defer c.Close()
	o := producerLoad.options(addr, duration) // prepareSide has created its topic
	var acknowledged, busy atomic.Int64
	running, ctx := errgroup.WithContext(ctx)
	began := time.Now()
	for sender := range senders {
		running.Go(func() error {
			header := &wire.SendMessageHeader{ProducerGroup: []byte(o.Group), Topic: []byte(o.Topic), DefaultTopic: []byte("TBW102")}
			request := client.Send(header, make([]byte, bodyBytes))
			for n := sender; time.Since(began) < duration; n++ {
				header.QueueID = int32(n % o.Queues)
				header.BornTimestamp = time.Now().UnixMilli()
				response, err := c.Do(ctx, request)
				switch {
				case err != nil:
					return err
				case wire.ResponseCode(response.Code) == wire.ResponseSuccess:
					acknowledged.Add(1)
				case wire.ResponseCode(response.Code) == wire.ResponseSystemBusy:
					busy.Add(1)
				default:
					return client.Check(request.Code, response)
				}
			}
			return nil
		})
	}
	err = running.Wait()
	m.rate = float64(acknowledged.Load()) / time.Since(began).Seconds()
	if busy.Load() > 0 {
		m.problems = append(m.problems, fmt.Sprintf("%d failed with SYSTEM_BUSY", busy.Load()))
		m.excused++
	}
	return m, err
}

func (r *row) deliveries(s *side, duration time.Duration) smallApplication {
	return smallApplication{Addr: s.Addr(), Rate: r.durable.deliveryRate, Duration: duration, IsPoisson: true}
}

func (d *durableComparison) measureDelivery(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	a := r.deliveries(s, duration)
	return a.measure(ctx, func() (sample, error) {
		before, beforeErr := s.served()
		sleepErr := sleepUntil(ctx, time.Now().Add(duration))
		after, afterErr := s.served()
		m := sample{deviceBytes: (after.writtenBytes - before.writtenBytes) / (a.Rate * duration.Seconds())}
		return m, errors.Join(beforeErr, sleepErr, afterErr)
	})
}

func (d *durableComparison) measureBesideProducer(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	recordBytes, err := s.measureRecordBytes(ctx, producerLoad)
	if err != nil {
		return sample{}, err
	}
	return d.measureBeside(ctx, s, r, producerLoad, recordBytes, duration)
}

// measureBesideReader also runs the application alone, so that both runs meet the same noise.
func (d *durableComparison) measureBesideReader(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	reader := &row{name: "reader", mode: "catchup", change: func(o *generator.Options) {
		o.Group += "_reader"
		o.Size = bodyBytes
		o.Backlog = int(backlogMargin * standard.bytes() * d.applicationDuration.Seconds() / (bodyBytes + recordOverhead))
	}}
	if !s.warmed[reader.name] { // the warm-up, whose volume has no limits, writes the backlog
		s.warmed[reader.name] = true
		o := reader.options(s.Addr(), 0)
		if err := generator.Fill(ctx, o, o.Backlog); err != nil {
			return sample{}, err
		}
	}
	recordBytes, err := s.measureRecordBytes(ctx, reader)
	if err != nil {
		return sample{}, err
	}
	if err := s.evictBacklog(ctx); err != nil {
		return sample{}, fmt.Errorf("evicting the log from the page cache: %w", err)
	}
	m, err := d.measureBeside(ctx, s, r, reader, recordBytes, duration)
	if err != nil {
		return m, err
	}
	alone, err := r.deliveries(s, duration).measure(ctx, nothingBeside)
	m.aloneP50 = alone.p50
	m.addProblems(alone)
	return m, err
}

// evictBacklog removes the log from the page cache, except its end. A broker that is being written
// to has the end in memory, and would otherwise have to read each page before appending to it.
func (s *side) evictBacklog(ctx context.Context) error {
	const keptBytes = 4 << 20
	now, countersErr := s.readCounters(ctx)
	dir, err := filepath.EvalSymlinks(s.logDir())
	err = errors.Join(err, countersErr)
	end := int(now.logBytes) - keptBytes
	for start := 0; start < end && err == nil; start += logFileBytes {
		length := min(end-start, logFileBytes) &^ (os.Getpagesize() - 1)
		err = measure.EvictFile(s.pid, filepath.Join(dir, fileName(int64(start))), length)
	}
	return err
}

// measureBeside runs the small application beside a neighbour. The neighbour's share of the
// bandwidth counts only its records, so what the broker reads or writes in vain does not raise it.
func (d *durableComparison) measureBeside(ctx context.Context, s *side, r, neighbour *row, recordBytes float64,
	duration time.Duration) (sample, error) {
	m, err := r.deliveries(s, duration).measure(ctx, func() (sample, error) { return d.measureGenerated(ctx, s, neighbour, duration, "") })
	m.bandwidthShare = m.rate * recordBytes / standard.bytes()
	return m, err
}

// measureRecordBytes sends a few messages of a load, and returns what each takes in the log.
func (s *side) measureRecordBytes(ctx context.Context, load *row) (float64, error) {
	const messages = 64
	o := load.options(s.Addr(), 0)
	before, beforeErr := s.readCounters(ctx)
	fillErr := generator.Fill(ctx, o, messages)
	after, afterErr := s.readCounters(ctx)
	return (after.logBytes - before.logBytes) / messages, errors.Join(beforeErr, fillErr, afterErr)
}

func (d *durableComparison) measureThird(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	a := smallApplication{Addr: s.Addr(), Rate: r.durable.deliveryRate, Duration: duration, Size: largeBodyBytes, HasKeys: true,
		OmitsWarmup: true}
	m, err := a.measureWithControl(ctx, d.control, nothingBeside)
	if err != nil || !r.startsEachRun(s) {
		return m, err
	}
	now, err := s.readCounters(ctx)
	if err == nil && now.logBytes <= smallLogFileBytes {
		m.problems = append(m.problems, "the run did not fill a log file; raise --tail-duration")
	}
	return m, err
}

// measureApplicationAndKernel adds the CPU time of the kernel's threads. They do a part of the work
// of an asynchronous sync, which the CPU time of the broker's process does not show.
func (d *durableComparison) measureApplicationAndKernel(ctx context.Context, s *side, r *row, duration time.Duration) (sample, error) {
	before := kernelThreadTimes()
	m, err := d.measureApplication(ctx, s, r, duration)
	used := time.Duration(kernelThreadTimes().since(before))
	m.kernelCPU = float64(used.Microseconds()) / (float64(r.applicationRate) * duration.Seconds())
	return m, err
}
