package bench

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// delayOptions configures `bench delay`.
type delayOptions struct {
	addr     string
	security client.Security
	topic    string
	group    string
	delays   []time.Duration // the broker's delays, starting at level 1
	count    int             // messages per level
	spread   time.Duration   // duration of the send phase
	limit    time.Duration   // for p99 lateness
}

// delayLevelReport is the result for one level. A message is due at its send time plus the delay;
// lateness runs from then until a held pull has received it.
type delayLevelReport struct {
	Level   int           `json:"level"`
	Delay   time.Duration `json:"delayNs"`
	Arrived int           `json:"arrived"`
	Early   int           `json:"early"`
	Late    *Latency      `json:"late"`
	Err     string        `json:"error,omitempty"`
}

func delayCommand() *cobra.Command {
	o := delayOptions{}
	cmd := &cobra.Command{Use: "delay", Short: "Measure how late delayed messages arrive"}
	fs := cmd.Flags()
	fs.StringVar(&o.addr, "addr", "127.0.0.1:10911", "broker, host:port")
	fs.StringVar(&o.topic, "topic", DefaultTopic+"Delay", "topic; needs one otherwise unused queue per level")
	fs.StringVar(&o.group, "group", "peregrine_bench", "producer and consumer group")
	fs.DurationSliceVar(&o.delays, "delays", []time.Duration{time.Second, 5 * time.Second, 10 * time.Second},
		"delays of the broker's levels 1, 2, 3 …")
	fs.IntVar(&o.count, "count", 1000, "messages per level")
	fs.DurationVar(&o.spread, "spread", 5*time.Second, "time over which to spread the sends")
	fs.DurationVar(&o.limit, "limit", 50*time.Millisecond, "fail if the p99 lateness of any level exceeds this")
	setSecurity := securityFlags(fs, &o.security)
	jsonFile := fs.String("json", "", "write the result as JSON to this file; - prints it instead of the table")
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		err := cmp.Or(setSecurity(), checkAddress("addr", o.addr))
		switch {
		case err != nil:
		case len(o.delays) < 1 || len(o.delays) > queuesMax:
			err = fmt.Errorf("--delays: %d, expected 1 to %d", len(o.delays), queuesMax)
		case o.count < 1 || o.count > 1_000_000:
			err = fmt.Errorf("--count %d: expected 1 to 1000000", o.count)
		case o.spread < 0 || o.spread > time.Hour:
			err = fmt.Errorf("--spread %v: expected 0s to 1h", o.spread)
		}
		if err != nil {
			return usageErrorf("%v", err)
		}
		levels, err := measureDelays(ctx, o, stderr)
		if err == nil && *jsonFile != "" {
			err = writeJSON(*jsonFile, levels, stdout)
		}
		if err != nil {
			return err
		}
		good := true
		t := newTable("level", "messages", "early", "late p50", "p99", "max", "p99 limit", "result")
		for _, l := range levels {
			word := "ok"
			if l.Early > 0 || l.Arrived < o.count || l.Late == nil || l.Late.P99Ns > int64(o.limit) || l.Err != "" {
				word, good = "MISSED "+l.Err, false
			}
			late := l.Late
			if late == nil {
				late = &Latency{}
			}
			t.AppendRow(table.Row{fmt.Sprintf("%d (%v)", l.Level, l.Delay), l.Arrived, l.Early, short(late.P50Ns),
				short(late.P99Ns), short(late.MaxNs), "under " + o.limit.String(), word})
		}
		if *jsonFile != "-" {
			fmt.Fprintln(stdout, t.Render())
		}
		if !good {
			return errChecksFailed
		}
		return nil
	})
}

func measureDelays(ctx context.Context, o delayOptions, notes io.Writer) ([]delayLevelReport, error) {
	t, err := directTarget(o.addr, len(o.delays))
	if err != nil {
		return nil, err
	}
	producer, err := t.dialControl(o.security)
	if err != nil {
		return nil, err
	}
	defer producer.close()
	note, err := prepareTopic(producer, t, o.topic, true)
	if err != nil {
		return nil, err
	}
	if note != "" {
		fmt.Fprintln(notes, note)
	}
	if t.queues < len(o.delays) {
		return nil, fmt.Errorf("topic %s has %d queues, and each of %d delays needs one: choose another --topic",
			o.topic, t.queues, len(o.delays))
	}
	levels := make([]delayLevelReport, len(o.delays))
	var consumers sync.WaitGroup
	for i := range levels {
		levels[i] = delayLevelReport{Level: i + 1, Delay: o.delays[i]}
		from, err := queueEnd(producer, o.topic, i)
		if err != nil {
			return nil, err
		}
		c, err := t.dialControl(o.security)
		if err != nil {
			return nil, err
		}
		consumers.Go(func() {
			defer c.close()
			if err := levels[i].receive(ctx, c, o, from); err != nil {
				levels[i].Err = err.Error()
			}
		})
	}
	start := time.Now()
	for n := range o.count {
		for i := range levels {
			time.Sleep(time.Until(start.Add(o.spread * time.Duration(n*len(levels)+i) / time.Duration(o.count*len(levels)))))
			if err := sendDelayed(producer, o, i); err != nil {
				return nil, err
			}
		}
		if ctx.Err() != nil {
			return nil, fmt.Errorf("nothing was measured: %w", errInterrupted)
		}
	}
	consumers.Wait()
	return levels, nil
}

// queueEnd returns the maximum offset of a queue.
func queueEnd(c *control, topic string, queue int) (int64, error) {
	res, err := c.call(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: topic, QueueID: int32(queue)})
	if err != nil {
		return 0, err
	}
	var header wire.OffsetResponseHeader
	if err := wire.DecodeHeader(res, &header); err != nil {
		return 0, err
	}
	return header.Offset, nil
}

// sendDelayed sends a message to the level's queue, with the current time as its body.
func sendDelayed(c *control, o delayOptions, level int) error {
	now := time.Now()
	properties := message.AppendProperty(message.AppendProperty(nil, message.PropertyDelay, fmt.Sprint(level+1)),
		message.PropertyWait, "true")
	request := client.Send(&wire.SendMessageHeader{ProducerGroup: []byte(o.group), Topic: []byte(o.topic),
		DefaultTopic: []byte("TBW102"), DefaultTopicQueueNums: int32(len(o.delays)), QueueID: int32(level),
		BornTimestamp: now.UnixMilli(), Properties: properties},
		binary.BigEndian.AppendUint64(nil, uint64(now.UnixNano())))
	res, err := c.do(request, controlTimeout)
	if err == nil && res.Code != 0 {
		err = orCode(nil, res.Code, string(res.Remark))
	}
	return err
}

// receive pulls the level's queue until all messages have arrived or it times out.
func (l *delayLevelReport) receive(ctx context.Context, c *control, o delayOptions, from int64) error {
	late := hdr.New(1, latencyMaxNs, latencyDigits)
	defer func() { l.Late = latencyOf(late) }()
	for silence := time.Now().Add(l.Delay + o.spread + controlTimeout); l.Arrived < o.count; {
		if ctx.Err() != nil {
			return errInterrupted
		}
		if time.Now().After(silence) {
			return errors.New("timed out waiting for messages")
		}
		request := client.Pull(&wire.PullMessageHeader{
			ConsumerGroup: []byte(o.group), Topic: []byte(o.topic), QueueID: int32(l.Level - 1), QueueOffset: from, MaxMsgNums: 32,
			SysFlag: wire.PullSysFlagSuspend | wire.PullSysFlagSubscription, SuspendTimeoutMillis: 1000, Subscription: []byte("*"),
			ExpressionType: []byte("TAG"),
		})
		res, err := c.do(request, time.Second+controlTimeout)
		at := time.Now()
		if err != nil {
			return err
		}
		for body := res.Body; res.Code == 0 && len(body) > 0; {
			var v message.View
			if err := message.ParseView(body, &v); err != nil || len(v.Body) != 8 {
				return fmt.Errorf("invalid message in pull response: %w", err)
			}
			due := time.Unix(0, int64(binary.BigEndian.Uint64(v.Body))).Add(l.Delay)
			body = body[v.Size:]
			from = int64(v.QueueOffset) + 1
			l.Arrived++
			silence = at.Add(l.Delay + o.spread + controlTimeout)
			// Store times are truncated to milliseconds, so a message may be due up to 1 ms early.
			if at.Add(time.Millisecond).Before(due) {
				l.Early++
			}
			_ = late.RecordValue(min(max(int64(at.Sub(due)), 1), latencyMaxNs))
		}
	}
	return nil
}
