package commands

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/admin"
	"peregrine/admin/changetable"
	"peregrine/internal/plural"
	"peregrine/internal/textfile"
	"peregrine/wire"
)

// counterMark is what --count replaces by the number of the message.
const counterMark = "{n}"

type produceFlags struct {
	admin.ProduceOptions
	file     string
	count    int64
	hasCount bool
}

func (a *app) produceCommand() *cobra.Command {
	var o produceFlags
	var priority int32
	cmd := a.command("produce TOPIC [BODY...]", "Send messages to a topic", func(ctx context.Context, args []string) error {
		return a.produce(ctx, args[0], args[1:], &o)
	})
	cmd.Long = "Send each BODY as a message. Without one, send each non-empty line of the standard input.\n\n" +
		"The messages of one run go to one queue, and so keep their order. A missing topic is created if\n" +
		"the broker allows it. The command waits up to --timeout for a master, but does not repeat a failed send."
	cmd.Example = "  peregrine produce orders 'hello' --tag paid --key order-17 -p region=eu\n" +
		"  peregrine produce orders 'order {n}' --count 1000\n" +
		"  peregrine produce orders --spread < lines.txt"
	flags := cmd.Flags()
	cmd.PreRun = func(*cobra.Command, []string) {
		o.hasCount = flags.Changed("count")
		if flags.Changed("priority") { // 0 is a priority too
			o.Priority = &priority
		}
	}
	addMessageFlags(flags, &o.ProduceOptions)
	flags.Int64VarP(&o.count, "count", "c", 1, "send each message `N` times; "+counterMark+" in a BODY argument counts from 1 to N")
	flags.Func("delay", "deliver after this `DURATION`, such as 90s or 2d", func(text string) (err error) {
		o.Delay, err = admin.ParseDuration(text)
		return err
	})
	flags.Int32Var(&o.Level, "delay-level", 0, "deliver after this `LEVEL` of the broker's messageDelayLevel")
	flags.StringVar(&o.file, "file", "", "send the content of `PATH` as one message; - is the standard input")
	queueFlag(flags, &o.Queue, "send to the queue with this `ID` (default: one queue for the whole run)")
	flags.StringVar(&o.ShardingKey, "sharding-key", "", "send messages with the same `KEY` to the same queue; "+
		"the key is also the FIFO message group")
	flags.StringVar(&o.LiteTopic, "lite-topic", "", "send to the lite topic with this `NAME`, in a topic of type LITE")
	flags.BoolVar(&o.Spread, "spread", false, "send to all queues in turn")
	flags.Int32Var(&priority, "priority", 0, "the priority, a `NUMBER` from 0, in a topic of type PRIORITY")
	// --priority excludes these flags, because the priority chooses the queue, and because brokers
	// drop the priority of a delayed or ordered message.
	cmd.MarkFlagsMutuallyExclusive("delay", "delay-level", "priority")
	cmd.MarkFlagsMutuallyExclusive("queue", "sharding-key", "spread", "priority")
	cmd.MarkFlagsMutuallyExclusive("lite-topic", "priority")
	return cmd
}

// addMessageFlags adds the flags that a request has too.
func addMessageFlags(flags *pflag.FlagSet, o *admin.ProduceOptions) {
	flags.StringVarP(&o.Tag, "tag", "t", "", "the messages' `TAG`")
	flags.StringArrayVarP(&o.Keys, "key", "k", nil, "a `KEY` to find the messages by; repeatable")
	flags.StringArrayVarP(&o.Properties, "property", "p", nil, "a property, `NAME=VALUE`; repeatable")
}

func (a *app) produce(ctx context.Context, topic string, bodies []string, o *produceFlags) error {
	p, err := a.NewProducer(topic, o.ProduceOptions)
	switch {
	case err != nil:
		return err
	case o.count < 1:
		return admin.Usagef("--count must be at least 1")
	case slices.Contains(bodies, "") && len(o.Keys) == 0:
		return admin.Usagef("a body must not be empty, except to delete a --key from a compaction topic")
	case o.file != "" && len(bodies) > 0:
		return admin.Usagef("--file and BODY exclude each other")
	case o.file != "":
		body, err := a.readFile(o.file)
		if err != nil {
			return err
		}
		bodies = []string{body}
	}
	if err := p.Connect(ctx); err != nil {
		return err
	}
	changetable.StartSent(a.out)
	numbered := o.hasCount && o.file == "" && len(bodies) > 0
	err = a.eachBody(bodies, func(body []byte) error { return a.sendCopies(ctx, p, body, o, numbered) })
	if err != nil && p.Count() > 0 {
		return fmt.Errorf("after %s: %w", plural.Count(p.Count(), "message"), err)
	}
	return err
}

// sendCopies sends a body o.count times. If numbered is set, it replaces counterMark.
func (a *app) sendCopies(ctx context.Context, p *admin.Producer, body []byte, o *produceFlags, numbered bool) error {
	for n := range o.count {
		text := body
		if numbered {
			text = bytes.ReplaceAll(body, []byte(counterMark), strconv.AppendInt(nil, n+1, 10))
		}
		result, err := p.Send(ctx, text)
		if err != nil {
			return err
		}
		if result.CreatedTopic && !a.json {
			a.note("created topic %s", result.Topic)
			if o.LiteTopic != "" {
				a.note("%s", admin.LiteTypeHint)
			}
		}
		changetable.Sent(a.out, result)
	}
	return nil
}

func (a *app) readFile(path string) (string, error) {
	source := a.stdin
	if path != standardStream {
		f, err := os.Open(path)
		if err != nil {
			return "", admin.Usagef("%w", err)
		}
		defer f.Close()
		source = f
	}
	// Read at most one byte more than a frame can hold. A longer input is cut here, but is still
	// too large, so the send rejects it and no truncated body is stored.
	body, err := io.ReadAll(io.LimitReader(source, wire.MaxFrameSize+1))
	if err == nil && len(body) == 0 {
		err = admin.Usagef("the input %s is empty, and a body must not be", path)
	}
	return string(body), err
}

// eachBody calls send for each of bodies or, if there are none, for each line of the input.
func (a *app) eachBody(bodies []string, send func([]byte) error) error {
	for _, body := range bodies {
		if err := send([]byte(body)); err != nil {
			return err
		}
	}
	if len(bodies) > 0 {
		return nil
	}
	input := textfile.NewReader(a.stdin)
	if isTerminal(a.stdin) {
		a.note("each line is sent as a message; end with Ctrl-D")
		// A terminal sends no byte order mark. The search for a mark would hold back a first line
		// of one letter until the user types the next line.
		input = a.stdin
	}
	lines := textfile.NewScanner(input, wire.MaxFrameSize)
	for lines.Scan() {
		if len(lines.Bytes()) == 0 {
			continue
		}
		if err := send(lines.Bytes()); err != nil {
			return err
		}
		if err := a.out.Flush(); err != nil {
			return err
		}
	}
	if err := lines.Err(); err != nil {
		return fmt.Errorf("reading the standard input: %w; a line may have up to %d bytes", err, wire.MaxFrameSize)
	}
	return nil
}
