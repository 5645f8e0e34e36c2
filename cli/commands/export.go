package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
)

// standardStream is the FILE argument for the standard input or output.
const standardStream = "-"

// optional returns an argument that may have been left out.
func optional(args []string, i int, fallback string) string {
	if i < len(args) {
		return args[i]
	}
	return fallback
}

// export is one run of "topic export".
type export struct {
	*app
	selection
	queueID int32
}

func (a *app) exportCommand() *cobra.Command {
	e := &export{app: a}
	cmd := a.command("export TOPIC [FILE]", "Write the messages of a topic to a file", func(ctx context.Context, args []string) error {
		return e.run(ctx, args[0], optional(args, 1, standardStream))
	})
	cmd.Long = "Write the messages that a topic has now to a new FILE or the standard output, as JSON lines for\n" +
		"\"topic import\". Nothing changes on the broker.\n\n" + positionHelp
	cmd.Example = "  peregrine topic export orders orders.jsonl --key customer-17 --from 2026-01-31T08:00 --to 2026-01-31T09:00"
	cmd.Flags().Var(&e.from, "from", "the position in each queue at which the export starts (default beginning)")
	e.selection.addFlags(cmd, "export")
	queueFlag(cmd.Flags(), &e.queueID, "export only the queue with this `ID` (default: all queues)")
	return cmd
}

func (e *export) run(ctx context.Context, topic, path string) error {
	if path == standardStream && e.template != "" {
		return admin.Usagef(`--template does not apply to an export; use "peregrine consume"`)
	}
	filter, err := admin.NewFilter(topic, e.tag, e.sql)
	if err != nil {
		return err
	}
	// Refuse to export while a broker name is down. The topic's route would lack that broker's
	// queues, so the file would lack their messages and still look complete.
	if absent, err := e.AbsentBrokerNames(ctx); err != nil {
		return err
	} else if len(absent) > 0 {
		return fmt.Errorf("broker %s is down, and may have messages of %s; start it or elect its master, "+
			"or export each of the others with --broker", absent[0], topic)
	}
	brokers, configs, err := e.FindTopic(ctx, topic)
	if err != nil {
		return err
	}
	header := exportHeader{Version: exportVersion, Topic: topic, Type: showTopic(brokers[0], topic, *configs[brokers[0]]).Type}
	for _, b := range brokers {
		header.Queues = max(header.Queues, configs[b].ReadQueueNums)
		header.Compacted = header.Compacted || isCompacted(configs[b].Attributes)
		if b.ID != 0 {
			e.note("warning: broker %s has no master, and its slave may lack the newest messages", b.Name)
		}
	}
	r := &admin.Reader{Client: e.Client, Group: admin.ToolsGroup, Filter: filter, Key: e.key}
	r.Cursors, err = e.openCursors(ctx, topic, header.Compacted)
	if err == nil {
		err = r.EndAt(ctx, e.to)
	}
	if err == nil && e.sql != "" {
		err = e.CheckSQL(ctx, brokers, &filter)
	}
	if err != nil {
		return err
	}
	ctx, stop := interruptible(ctx)
	defer stop()
	err = e.writeFile(path, func(w io.Writer) error { return writeExport(ctx, w, header, r) })
	if err == nil && path != standardStream {
		e.out.Object(map[string]any{"action": "exported", "topic": topic, "messages": r.Handled, "file": path})
		e.out.Line("exported %s of topic %s to %s", plural.Count(r.Handled, "message"), topic, path)
	}
	return err
}

func isCompacted(attributes map[string]string) bool {
	return strings.EqualFold(attributes["cleanup.policy"], "COMPACTION")
}

func (e *export) openCursors(ctx context.Context, topic string, compacted bool) ([]*admin.Cursor, error) {
	all, err := e.Queues(ctx, topic)
	if err != nil {
		return nil, err
	}
	var chosen []admin.Queue
	for _, q := range all {
		if compacted {
			q.MinOffset = 0 // Apache's minimum omits the messages that have outlived the commit log
		}
		switch {
		case e.queueID != admin.AllQueues && q.ID != e.queueID:
		case q.Readable:
			chosen = append(chosen, q)
		case q.MaxOffset > q.MinOffset:
			return nil, fmt.Errorf("%s has messages that cannot be read, because the topic has too few read queues; "+
				`raise their number with "peregrine topic update --queues"`, q)
		}
	}
	if chosen == nil {
		return nil, fmt.Errorf(`topic %s has no such queue to read; see "peregrine topic describe %[1]s"`, shell.Word(topic))
	}
	return e.CursorsAt(ctx, chosen, e.from)
}

func writeExport(ctx context.Context, w io.Writer, header exportHeader, r *admin.Reader) error {
	out := output.New(w, true)
	out.Object(map[string]any{"export": header})
	r.Handle = func(c *admin.Cursor, m *admin.Record) error {
		// Do not export a corrupt body. An import would store it with a new, valid checksum, and
		// the corruption could no longer be detected.
		if !m.CheckCRC() {
			return fmt.Errorf("the body at offset %d of %s is corrupt; export the messages after it with --queue and --from",
				m.QueueOffset, c)
		}
		out.Object(exported(m))
		if r.Handled%admin.PullBatch == 0 {
			return out.Flush() // to stop soon on a full disk
		}
		return nil
	}
	err := r.Read(ctx)
	if err == nil {
		out.Object(map[string]any{"end": exportEnd{r.Handled}})
	}
	return cmp.Or(err, out.Flush())
}

// writeFile calls write with the standard output, or with a new file that only this user can read.
// It removes the file after a failure.
func (a *app) writeFile(path string, write func(io.Writer) error) error {
	if path == standardStream {
		return write(a.stdout)
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return fmt.Errorf("%s exists; remove it or choose another name", path)
	} else if err != nil {
		return err
	}
	err = write(f)
	if err == nil {
		err = f.Sync() // the next command may delete the topic
	}
	if err = cmp.Or(err, f.Close()); err != nil {
		_ = os.Remove(path) // the first error matters more
		return fmt.Errorf("%s was not written: %w", path, err)
	}
	return nil
}
