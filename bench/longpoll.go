package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// longpollOptions configures `bench longpoll`.
type longpollOptions struct {
	addr     string
	security client.Security
	topic    string
	group    string
	size     int
	rounds   int
	pause    time.Duration // gives the broker time to hold the pull
	limit    time.Duration // maximum latency of any round
	encoding wire.Encoding
}

// longpollReport is the result of `bench longpoll`. Latencies start just before the send is
// written.
type longpollReport struct {
	Machine   string       `json:"machine"`
	Broker    Broker       `json:"broker"`
	Rounds    int          `json:"rounds"`
	Delivered *Latency     `json:"delivered"` // until the pull's response with the message is complete
	Acked     *Latency     `json:"acked"`     // until the send's response is complete
	Late      int          `json:"late"`      // rounds above the limit
	Early     int          `json:"early"`     // pulls that returned before the send
	Errors    []ErrorCount `json:"errors,omitempty"`
	LimitNs   int64        `json:"limitNs"`
	Ended     string       `json:"ended,omitempty"` // reason for ending early
}

func longpollCommand() *cobra.Command {
	o := longpollOptions{}
	cmd := &cobra.Command{Use: "longpoll", Aliases: []string{"wake"}, Short: "Measure the time from a send to its delivery by a held pull"}
	fs := cmd.Flags()
	fs.StringVar(&o.addr, "addr", "127.0.0.1:10911", "broker, host:port")
	fs.StringVar(&o.topic, "topic", DefaultTopic+"Longpoll", "topic; its queue 0 must be otherwise unused")
	fs.StringVar(&o.group, "group", "peregrine_bench", "producer and consumer group")
	fs.IntVar(&o.size, "size", 128, "message body size in bytes")
	fs.IntVar(&o.rounds, "rounds", 200, "number of messages, sent one at a time")
	fs.DurationVar(&o.pause, "pause", 20*time.Millisecond, "delay between each pull and send, so that the broker holds the pull")
	fs.DurationVar(&o.limit, "limit", 10*time.Millisecond, "fail if any delivery takes longer than this")
	encoding := fs.String("encoding", "json", "header encoding: json or binary")
	setSecurity := securityFlags(fs, &o.security)
	jsonFile := fs.String("json", "", "write the result as JSON to this file; - prints it instead of the table")
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		var err error
		o.encoding, err = encodingOf(*encoding)
		if err == nil {
			err = cmp.Or(setSecurity(), checkAddress("addr", o.addr))
		}
		if err == nil && (o.rounds < 1 || o.rounds > 1_000_000) {
			err = fmt.Errorf("--rounds %d: expected 1 to 1000000", o.rounds)
		}
		if err == nil && (o.size < 1 || o.size > bodyBytesMax) {
			err = fmt.Errorf("--size %d: expected 1 to %d", o.size, bodyBytesMax)
		}
		if err == nil && (o.pause < 0 || o.pause > longpollHoldMax/2) {
			err = fmt.Errorf("--pause %v: expected 0s to %v", o.pause, longpollHoldMax/2)
		}
		if err != nil {
			return usageErrorf("%v", err)
		}
		rep, err := measureLongpoll(ctx, o, stderr)
		if err != nil {
			return err
		}
		if *jsonFile != "-" {
			rep.writeText(stdout)
		}
		if *jsonFile != "" {
			if err := writeJSON(*jsonFile, rep, stdout); err != nil {
				return err
			}
		}
		if rep.Late+rep.Early > 0 || len(rep.Errors) > 0 || rep.Ended != "" {
			return errChecksFailed
		}
		return nil
	})
}

// pulled is the result of one pull.
type pulled struct {
	at   time.Time // when its response was complete
	code int32
	next int64 // where to pull next
	err  error
}

func measureLongpoll(ctx context.Context, o longpollOptions, notes io.Writer) (*longpollReport, error) {
	t, err := directTarget(o.addr, 1)
	if err != nil {
		return nil, err
	}
	producer, err := t.dialControl(o.security)
	if err != nil {
		return nil, err
	}
	defer producer.close()
	consumer, err := t.dialControl(o.security)
	if err != nil {
		return nil, err
	}
	defer consumer.close()
	consumer.Encoding = o.encoding
	note, err := prepareTopic(producer, t, o.topic, isBenchTopic(o.topic))
	if err != nil {
		return nil, err
	}
	if note != "" {
		fmt.Fprintln(notes, note)
	}
	rep := &longpollReport{Machine: conditionsOf(&Options{}).Machine.String(), LimitNs: int64(o.limit)}
	rep.Broker = Broker{Addr: o.addr, Queues: 1}
	rep.Broker.Version, rep.Broker.Settings = brokerFacts(producer)

	spec := frameSpec{encoding: o.encoding, group: o.group, topic: o.topic, queues: 1, bodyBytes: o.size, batch: 1, tags: "TagA"}
	frames, err := newFrames(spec, localHost(t.ap), os.Getpid(), uint32(time.Now().UnixNano()))
	if err != nil {
		return nil, err
	}
	sender := &longpollSender{c: producer, frames: frames}
	// An initial message creates the topic if necessary and checks that sends work.
	if code, remark, err := sender.send(); err != nil || code != 0 {
		return nil, fmt.Errorf("the first send failed: %w", orCode(err, code, remark))
	}
	offset, err := stableOffset(ctx, producer, t, o.topic)
	if err != nil {
		return nil, err
	}

	delivered, acked := newHistogram(), newHistogram()
	var errors tally
	pulls, results := make(chan int64), make(chan pulled, 1)
	defer close(pulls)
	go func() { // ends when pulls is closed
		for from := range pulls {
			results <- pull(consumer, o, from)
		}
	}()
	for rep.Rounds < o.rounds && ctx.Err() == nil {
		pulls <- offset
		time.Sleep(o.pause) // the protocol does not signal that the pull is being held
		start := time.Now()
		code, remark, err := sender.send()
		ackedAt := time.Now()
		if err != nil {
			return nil, err
		}
		if code != 0 {
			return nil, fmt.Errorf("send: %w", orCode(nil, code, remark))
		}
		_ = acked.RecordValue(min(int64(ackedAt.Sub(start)), latencyMaxNs))
		got := <-results
		if got.err != nil {
			return nil, fmt.Errorf("pull: %w", got.err)
		}
		rep.Rounds++
		offset = got.next
		switch {
		case got.code != 0:
			errors.add(got.code, 1, nil)
			if offset, err = stableOffset(ctx, producer, t, o.topic); err != nil {
				return nil, err
			}
		case got.at.Before(start):
			rep.Early++
		default:
			took := got.at.Sub(start)
			_ = delivered.RecordValue(min(max(int64(took), 1), latencyMaxNs))
			if took > o.limit {
				rep.Late++
			}
		}
	}
	if rep.Rounds == 0 {
		return nil, fmt.Errorf("nothing was measured: %w", errInterrupted)
	}
	if rep.Rounds < o.rounds {
		rep.Ended = fmt.Sprintf("%v after %d of %d rounds", errInterrupted, rep.Rounds, o.rounds)
	}
	rep.Delivered, rep.Acked = latencyOf(delivered), latencyOf(acked)
	for _, e := range errors.rows[:errors.n] {
		rep.Errors = append(rep.Errors, ErrorCount{Code: e.code, Name: codeName(e.code), Count: e.count})
	}
	return rep, nil
}

func orCode(err error, code int32, remark string) error {
	if err != nil {
		return err
	}
	return fmt.Errorf("code %s %s", codeName(code), remark)
}

// stableOffset returns the maximum offset of queue 0 once it has stopped growing.
func stableOffset(ctx context.Context, c *control, t *target, topic string) (int64, error) {
	last, err := maxOffsets(c, t, topic)
	for err == nil && ctx.Err() == nil {
		time.Sleep(50 * time.Millisecond) // long enough for a broker that dispatches by polling
		now, nextErr := maxOffsets(c, t, topic)
		if nextErr != nil || now == last {
			return now, nextErr
		}
		last = now
	}
	return last, err
}

// longpollSender sends single messages on a blocking connection.
type longpollSender struct {
	c      *control
	frames *frames
	buf    []byte
}

func (s *longpollSender) send() (code int32, remark string, err error) {
	opaque := opaqueBase + s.c.NextOpaque()
	s.buf = s.frames.append(s.buf[:0], 0, false, opaque, time.Now().UnixMilli(), stamp{})
	frame := s.buf
	if signer := wire.NewSigner(s.c.security.Credentials); signer != nil {
		frame, _ = signer.AppendSigned(nil, frame) // our own frames are valid
	}
	if err := s.c.WriteRaw(frame, controlTimeout); err != nil {
		return 0, "", s.c.wrap(err)
	}
	res, err := s.c.ReadResponse(opaque, controlTimeout)
	if err != nil {
		return 0, "", s.c.wrap(err)
	}
	return res.Code, string(res.Remark), nil
}

// pull sends a long-polling pull, like a push consumer.
func pull(c *control, o longpollOptions, from int64) pulled {
	request := client.Pull(&wire.PullMessageHeader{
		ConsumerGroup: []byte(o.group), Topic: []byte(o.topic), QueueOffset: from, MaxMsgNums: 32,
		SysFlag:              wire.PullSysFlagSuspend | wire.PullSysFlagSubscription,
		SuspendTimeoutMillis: longpollHoldMax.Milliseconds(), Subscription: []byte("*"), ExpressionType: []byte("TAG"),
	})
	res, err := c.do(request, longpollHoldMax+controlTimeout)
	p := pulled{at: time.Now(), err: err}
	if err != nil {
		return p
	}
	p.code = res.Code
	var header wire.PullMessageResponse
	if err := header.Decode(res); err != nil {
		return pulled{err: err}
	}
	p.next = header.NextBeginOffset
	if p.code != 0 {
		return p
	}
	var view message.View
	if err := message.ParseView(res.Body, &view); err != nil {
		return pulled{err: fmt.Errorf("invalid message in pull response: %w", err)}
	}
	return p
}

func (rep *longpollReport) writeText(w io.Writer) {
	fmt.Fprintf(w, "send during a held pull, %d rounds\n  broker   %s\n  machine  %s\n", rep.Rounds, rep.Broker, rep.Machine)
	t := newTable("time from send to", "p50", "p90", "p99", "max")
	for _, row := range []struct {
		name string
		l    *Latency
	}{{"delivery by the held pull", rep.Delivered}, {"acknowledgement", rep.Acked}} {
		t.AppendRow(table.Row{row.name, short(row.l.P50Ns), short(row.l.P90Ns), short(row.l.P99Ns), short(row.l.MaxNs)})
	}
	rightAlign(t, 2, 5)
	fmt.Fprintln(w, t.Render())
	for _, e := range rep.Errors {
		fmt.Fprintf(w, "FAILED: %d pulls returned %s\n", e.Count, e.Name)
	}
	if rep.Early > 0 {
		fmt.Fprintf(w, "FAILED: %d pulls returned before their message was sent\n", rep.Early)
	}
	if rep.Ended != "" {
		fmt.Fprintln(w, "FAILED:", rep.Ended)
	}
	status := "within"
	if rep.Late > 0 {
		status = fmt.Sprintf("FAILED: %d rounds above", rep.Late)
	}
	fmt.Fprintf(w, "%s the limit of %v\n", status, time.Duration(rep.LimitNs))
}
