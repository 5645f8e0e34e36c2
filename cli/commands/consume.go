package commands

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/wire"
)

var errRawOutput = admin.Usagef("--raw, --json and --template exclude each other")

type consumeOptions struct {
	selection
	group       string
	queue       int32
	count       int64
	follow, raw bool
	print       func(*admin.Record) // replaces the table, unless it is nil
}

func (a *app) consumeCommand() *cobra.Command {
	var o consumeOptions
	cmd := a.command("consume TOPIC", "Print the messages of a topic", func(ctx context.Context, args []string) error {
		return a.consume(ctx, args[0], &o)
	})
	cmd.Long = "Print the messages of a topic, oldest first, and stop at its end unless --follow is set.\n\n" +
		"Without --group nothing changes on the broker. With it, reading resumes at the group's offsets\n" +
		"and commits what has been printed. The command reads all queues itself, so the group must have\n" +
		"no members online. With --key, --tag or --sql, the group also skips the messages that do not\n" +
		"match, as it would with such a subscription.\n\n" + positionHelp
	cmd.Example = "  peregrine consume orders --from 15m --tag 'paid || shipped'\n" +
		"  peregrine consume orders --from end --follow --sql \"region = 'eu'\" --json"
	flags := cmd.Flags()
	flags.BoolVarP(&o.follow, "follow", "f", false, "wait for new messages until interrupted, or until a broker stops responding, "+
		"as in a failover")
	flags.Var(&o.from, "from", "the position at which to start; "+
		"with --group, it applies only if the group has no offset in any of the queues that are read (default beginning)")
	flags.Int64VarP(&o.count, "count", "c", 0, "stop after `N` messages")
	flags.StringVarP(&o.group, "group", "g", "", "consume as the group with this `NAME`")
	o.addFlags(cmd, "print")
	queueFlag(flags, &o.queue, "read only the queue with this `ID` (default: all queues)")
	flags.BoolVar(&o.raw, "raw", false, "print only the bodies, one per line; "+
		"control characters are escaped only if the output is a terminal")
	cmd.MarkFlagsMutuallyExclusive("to", "follow")
	_ = cmd.RegisterFlagCompletionFunc("group", a.complete((*admin.Client).GroupNames))
	return cmd
}

func (a *app) consume(ctx context.Context, topic string, o *consumeOptions) error {
	filter, err := admin.NewFilter(topic, o.tag, o.sql)
	switch {
	case err != nil:
		return err
	case o.count < 0:
		return admin.Usagef("--count must not be negative")
	case o.raw && a.json:
		return errRawOutput
	case o.group != "" && !admin.LegalName(o.group):
		return admin.CheckName("group", o.group)
	}
	queues, err := a.ReadQueues(ctx, topic, o.queue)
	if err != nil {
		return err
	}
	brokers := admin.MastersOfQueues(queues)
	if o.sql != "" {
		if err := a.CheckSQL(ctx, brokers, &filter); err != nil {
			return err
		}
	}
	r := &admin.Reader{Client: a.Client, Group: cmp.Or(o.group, admin.ToolsGroup), Filter: filter, Key: o.key, Limit: o.count}
	offsets := &committer{Reader: r, app: a, brokers: brokers, saved: map[*admin.Cursor]int64{}, last: time.Now(), off: o.group == ""}
	if err := offsets.open(ctx, queues, o.from); err != nil {
		return err
	}
	if err := r.EndAt(ctx, o.to); err != nil {
		return err
	}
	isFiltered := o.key != "" || o.tag != "" || o.sql != ""
	if isFiltered && o.group != "" {
		a.note(`warning: group %s skips the messages that do not match the filter; "peregrine group seek" moves the group back, `+
			"and without --group this command changes no offsets", o.group)
	}
	if o.print == nil {
		a.out.Table("TIME", "BROKER", "QUEUE", "OFFSET", "TAG", "KEYS", "BODY")
	}
	escape := isTerminal(a.stdout)
	r.Handle = func(_ *admin.Cursor, record *admin.Record) error {
		if err := offsets.saveIfDue(ctx); err != nil {
			return err
		}
		switch {
		case o.print != nil:
			o.print(record)
		case !o.raw:
			m := a.show(record)
			a.out.Row(m, output.Time(m.StoreTime), m.Broker, m.Queue, m.Offset, m.Tag, strings.Join(m.Keys, ","), m.cell())
		case escape:
			a.out.Line("%s", a.show(record).text())
		default:
			body, _ := a.bodyOf(record, rawBytesMax)
			a.out.Raw(body)
		}
		return nil
	}
	reading, stop := interruptible(ctx)
	defer stop()
	if err = r.Read(reading); err == nil && o.follow && !r.Full() {
		err = r.Follow(reading, func() error { return cmp.Or(a.out.Flush(), offsets.saveIfDue(ctx)) })
	}
	err = cmp.Or(ignoreInterrupt(err), offsets.save(ctx))
	foundNothing := err == nil && r.Handled == 0
	if foundNothing && !o.follow && !a.json {
		a.note("no messages; --follow waits for new ones")
	}
	return err
}

// committer keeps a group's offsets in step with the output of a reader.
type committer struct {
	*admin.Reader
	app     *app
	brokers []admin.Server
	off     bool // there is no group
	saved   map[*admin.Cursor]int64
	last    time.Time
}

// open creates the reader's cursors, and the group if necessary.
func (c *committer) open(ctx context.Context, queues []admin.Queue, from admin.Position) (err error) {
	if !c.off {
		if err := c.CheckOffline(ctx, c.brokers, c.Group); err != nil {
			return err
		}
	}
	offsets, err := admin.Each(queues, func(q admin.Queue) (int64, error) {
		if c.off {
			return admin.NoOffset, nil
		}
		return c.Committed(ctx, c.Group, q)
	})
	if err != nil {
		return err
	}

	// Ignore --from in all queues if the group has an offset in any queue. A queue without an
	// offset may have been added since the group last ran, and the group needs all its messages.
	resumes := slices.ContainsFunc(offsets, func(offset int64) bool { return offset != admin.NoOffset })
	if resumes && from.String() != "" {
		c.app.note(`group %s resumes at its offsets, whatever --from says; reset them with "peregrine group seek"`, c.Group)
		from = admin.Position{} // the beginning
	}
	for i := 0; i < len(queues) && err == nil; i++ {
		cursor := &admin.Cursor{Queue: queues[i], Next: offsets[i]}
		c.Cursors = append(c.Cursors, cursor)
		c.saved[cursor] = offsets[i]
		if offsets[i] == admin.NoOffset {
			cursor.Next, err = c.start(ctx, from, queues[i])
		}
	}
	if err != nil || c.off {
		return err
	}
	return c.Change(c.brokers, func(b admin.Server) error { // this request creates the group if the broker allows it
		_, err := c.Call(ctx, b, wire.RequestGetSubscriptionGroupConfig, wire.GroupRequestHeader{Group: c.Group}, nil)
		if admin.IsUnsupported(err) {
			return nil // RocketMQ 4 creates the group at the first pull
		}
		return err
	})
}

// start returns the offset at which to begin in a queue for which the broker has reported no offset
// of the group.
//
// Only the master knows that a group is new, because a slave may have missed the group's commits.
// For example, the master has the offset 20 and the slave has none. "--from end" would commit 100
// at the slave, which passes that on when the master returns, and the group would skip 80 messages.
func (c *committer) start(ctx context.Context, from admin.Position, q admin.Queue) (int64, error) {
	offset, err := c.Resolve(ctx, from, q)
	isSlave := q.Broker.ID != 0
	groupSkipsMessages := !c.off && offset > q.MinOffset
	if err == nil && isSlave && groupSkipsMessages {
		return 0, fmt.Errorf("%s is a slave and has no offset of group %s in queue %d, but its master may have an offset, so --from "+
			"could make the group skip messages; wait for the master, or leave out --from or --group", q.Broker, c.Group, q.ID)
	}
	return offset, err
}

func (c *committer) saveIfDue(ctx context.Context) error {
	if time.Since(c.last) < time.Second {
		return nil
	}
	return c.save(ctx)
}

// save writes the output and only then commits, so that a failure repeats messages but skips none.
func (c *committer) save(ctx context.Context) error {
	c.last = time.Now()
	if err := c.app.out.Flush(); err != nil || c.off {
		return err
	}
	checked := false
	for _, cursor := range c.Cursors {
		at := cursor.Position()
		if at == c.saved[cursor] {
			continue
		}
		// Before the first commit, check again that the group has no members. If a consumer has
		// joined since the command started, these commits would make it skip messages.
		if !checked {
			if err := c.CheckOffline(ctx, c.brokers, c.Group); err != nil {
				return err
			}
			checked = true
		}
		if err := c.Commit(ctx, c.Group, cursor.Queue, at); err != nil {
			return fmt.Errorf("cannot commit the offsets of group %s, so the group may get the printed messages again: %w", c.Group, err)
		}
		c.saved[cursor] = at
	}
	return nil
}
