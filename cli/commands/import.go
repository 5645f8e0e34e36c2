package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// importBrokersMax bounds the broker names in a file.
const importBrokersMax = 1 << 10

// importer is one run of "topic import". It reads the file twice: to check it, and to send it.
type importer struct {
	*app
	topic    string
	fromLine int64
	dryRun   bool

	// The next three fields are set by check, which reads the whole input before anything is sent.
	sources  map[string]*importSource // by broker name
	exported exportHeader             // zero for a file without one
	messages int64                    // from fromLine on
}

// importSource is the part of a file that is from one broker.
type importSource struct {
	queues       int32 // the highest id, plus one
	largestBytes int   // of a body
	largestLine  int64
	emptyLine    int64         // the first with an empty body, or 0
	keylessLine  int64         // the first without KEYS, or 0
	badLiteLine  int64         // the first with an invalid lite topic, or 0
	targets      []admin.Queue // all on one broker
}

func (a *app) importCommand() *cobra.Command {
	im := &importer{app: a, sources: map[string]*importSource{}}
	cmd := a.command("import TOPIC [FILE]", "Send the messages of an export to a topic", func(ctx context.Context, args []string) error {
		im.topic = args[0]
		return im.run(ctx, optional(args, 1, standardStream))
	})
	cmd.Long = "Send the messages in FILE or the standard input to an existing topic, in the order of their lines.\n" +
		"Messages of one queue go to one queue.\n\n" +
		"Nothing is sent unless the whole input is valid. A pipe is copied to a file in $TMPDIR for that."
	cmd.Example = "  peregrine topic export orders --context prod | peregrine topic import orders --context test"
	cmd.Flags().Int64Var(&im.fromLine, "from-line", 1, "start at the line with this `NUMBER`, to continue an import that has failed")
	cmd.Flags().BoolVar(&im.dryRun, "dry-run", false, "check the input and the topic, and send nothing")
	return cmd
}

func (im *importer) run(ctx context.Context, path string) error {
	if im.fromLine < 1 {
		return admin.Usagef("--from-line must be at least 1")
	}
	input, err := im.openInput(path)
	if err != nil {
		return err
	}
	defer input.close()
	if err := im.check(input.first); err != nil {
		return fmt.Errorf("%s: %w; nothing was sent", input.name, err)
	}
	if err := im.AwaitMaster(ctx, func() error { return im.chooseTargets(ctx) }); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(im.sources)) {
		if err := im.checkTarget(ctx, im.sources[name]); err != nil {
			return fmt.Errorf("%s: %w; nothing was sent", input.name, err)
		}
	}
	action := "would import"
	if !im.dryRun {
		action = "imported"
		if err := im.sendAll(ctx, input); err != nil {
			return err
		}
	}
	im.out.Object(map[string]any{"action": action, "topic": im.topic, "messages": im.messages})
	im.out.Line("%s %s into topic %s", action, plural.Count(im.messages, "message"), im.topic)
	return nil
}

// importInput is a stream that can be read twice.
type importInput struct {
	name   string
	first  io.Reader
	file   *os.File // has what was read from first, up to its position
	opened *os.File // nil for the standard input
}

func (in *importInput) close() {
	in.file.Close()
	in.opened.Close()
}

func (a *app) openInput(path string) (_ *importInput, err error) {
	in := &importInput{name: "the standard input", first: a.stdin}
	if path != standardStream {
		in.opened, err = os.Open(path)
		if err != nil {
			return nil, admin.Usagef("%w", err)
		}
		in.name = path
		in.first = in.opened
		if info, err := in.opened.Stat(); err == nil && info.Mode().IsRegular() {
			in.file = in.opened
			return in, nil
		}
	} else if isTerminal(a.stdin) {
		return nil, admin.Usagef("FILE is missing, and the standard input is a terminal")
	}
	in.file, err = os.CreateTemp("", "peregrine-import-")
	if err == nil {
		err = os.Remove(in.file.Name()) // at once, so that a kill leaves no messages behind
	}
	if err != nil {
		in.close()
		return nil, fmt.Errorf("cannot copy %s: %w; set TMPDIR, or name a file", in.name, err)
	}
	in.first = io.TeeReader(in.first, in.file)
	return in, nil
}

// check reads the whole input.
func (im *importer) check(input io.Reader) error {
	r := newExportReader(input)
	for {
		m, err := r.next()
		if err != nil {
			return err
		}
		if m == nil {
			break
		}
		if err := im.survey(m); err != nil {
			return err
		}
	}
	if im.fromLine > r.line {
		return fmt.Errorf("the input has only %s, fewer than --from-line", plural.Count(r.line, "line"))
	}
	// Use the header only if its topic type is a short, plain name. An error may repeat the type in
	// a command that the user is told to run.
	if r.header != nil && len(r.header.Type) < 32 && admin.LegalName(r.header.Type) {
		im.exported = *r.header
	}
	return nil
}

func (im *importer) survey(m *importedMessage) error {
	// Lines before --from-line count here too. An import that is continued with --from-line then
	// chooses the same queues as the run that was interrupted.
	source := im.sources[m.broker]
	if source == nil {
		if len(im.sources) == importBrokersMax {
			return fmt.Errorf("line %d: the file names more than %d brokers", m.line, importBrokersMax)
		}
		source = new(importSource)
		im.sources[m.broker] = source
	}
	source.queues = max(source.queues, m.queue+1)
	if m.line < im.fromLine {
		return nil
	}
	im.messages++
	if len(m.body) > source.largestBytes {
		source.largestBytes = len(m.body)
		source.largestLine = m.line
	}
	if len(m.body) == 0 {
		source.emptyLine = cmp.Or(source.emptyLine, m.line)
	}
	if message.CompactionKey(m.header.Properties) == nil {
		source.keylessLine = cmp.Or(source.keylessLine, m.line)
	}
	if name, _ := message.GetProperty(m.header.Properties, message.PropertyLiteTopic); name != nil && !message.IsLiteTopic(name) {
		source.badLiteLine = cmp.Or(source.badLiteLine, m.line)
	}
	return nil
}

// chooseTargets gives each source the broker of its name, or else the one of its rank by name.
func (im *importer) chooseTargets(ctx context.Context) error {
	route, err := im.Route(ctx, im.topic)
	if errors.Is(err, admin.ErrNoTopic) {
		return im.errMissingTopic()
	}
	// Without one of the brokers, a continued import would choose other queues than its first run.
	if err := cmp.Or(err, admin.ExpectMasters(route), admin.ExpectOneCluster(admin.BrokersOf(route))); err != nil {
		return err
	}
	queues, err := admin.WriteQueuesOf(route, im.topic)
	if err != nil {
		return err
	}
	byBroker := map[string][]admin.Queue{}
	for _, q := range queues {
		byBroker[q.Broker.Name] = append(byBroker[q.Broker.Name], q)
	}
	names := slices.Sorted(maps.Keys(byBroker))
	for rank, name := range slices.Sorted(maps.Keys(im.sources)) {
		targets := byBroker[name]
		if targets == nil {
			targets = byBroker[names[rank%len(names)]]
		}
		im.sources[name].targets = targets
	}
	return im.ConnectMasters(queues)
}

func (im *importer) errMissingTopic() error {
	queues := max(im.exported.Queues, 1)
	for _, source := range im.sources {
		queues = max(queues, source.queues)
	}
	flags := fmt.Sprintf("--queues %d --type %s", queues, cmp.Or(im.exported.Type, "NORMAL"))
	if im.exported.Compacted {
		flags += " --attribute cleanup.policy=COMPACTION"
	}
	return fmt.Errorf(`topic %s does not exist; create it with "peregrine topic create %[1]s %s"`, shell.Word(im.topic), flags)
}

// checkTarget looks for messages that the broker would reject in the middle of the import, as far
// as the user may read its settings.
func (im *importer) checkTarget(ctx context.Context, source *importSource) error {
	b := source.targets[0].Broker
	if int(source.queues) > len(source.targets) {
		im.note("warning: merging %d queues into the %d of %s on %s", source.queues, len(source.targets), im.topic, b.Name)
	}
	settings, err := im.Settings(ctx, b)
	if err != nil && !admin.RejectedWith(err, wire.ResponseNoPermission) {
		return err
	}
	if limit := int(admin.FirstNumber(settings["maxMessageSize"])); limit > 0 && source.largestBytes > limit {
		return fmt.Errorf("line %d: the body has %d bytes, and maxMessageSize of %s is %d",
			source.largestLine, source.largestBytes, b, limit)
	}
	configs, err := im.TopicConfigs(ctx, []admin.Server{b}, im.topic)
	if admin.RejectedWith(err, wire.ResponseNoPermission) {
		return nil
	} else if err != nil || configs[b] == nil {
		return err
	}
	return im.checkTopic(source, showTopic(b, im.topic, *configs[b]))
}

func (im *importer) checkTopic(source *importSource, target shownTopic) error {
	compacted := isCompacted(target.Attributes)
	switch {
	case source.emptyLine > 0 && !compacted:
		return fmt.Errorf("line %d: the body is empty, which only a compaction topic accepts", source.emptyLine)
	case source.keylessLine > 0 && compacted:
		return fmt.Errorf("line %d: the property KEYS is missing, which a compaction topic needs", source.keylessLine)
	case source.badLiteLine > 0 && target.Type == "LITE":
		return fmt.Errorf("line %d: a lite topic must have 1 to %d of the characters A-Z a-z 0-9 _ -", source.badLiteLine,
			message.LiteTopicBytesMax)
	}
	if im.exported.Type != "" && im.exported.Type != target.Type {
		im.note("warning: the export is of a %s topic, but topic %s on %s has the type %s",
			im.exported.Type, im.topic, target.Broker, target.Type)
	}
	if im.exported.Compacted && !compacted {
		im.note("warning: the export is of a compaction topic, but the messages of %s on %s expire, because it is no compaction topic",
			im.topic, target.Broker)
	}
	return nil
}

// sendAll sends one message at a time. With several in flight, one could be stored after its
// predecessor was rejected, and no line would separate the sent messages from the others.
func (im *importer) sendAll(ctx context.Context, input *importInput) error {
	size, err := input.file.Seek(0, io.SeekCurrent)
	if err != nil {
		return err
	}
	checked := io.NewSectionReader(input.file, 0, size)
	r := newExportReader(checked)
	nextID := admin.MessageIDs()
	progress := output.NewProgress(im.stderr, "importing")
	defer progress.End()
	showsProgress := isTerminal(im.stderr)
	running, stop := interruptible(ctx) // a signal lets the current send finish
	defer stop()
	for sent := int64(0); sent < im.messages; {
		m, err := r.next()
		if m == nil || im.sources[m.broker] == nil {
			return fmt.Errorf("%s has changed or become unreadable after %s: %w", input.name, plural.Count(sent, "message"),
				cmp.Or(err, fmt.Errorf("line %d differs", r.line)))
		}
		if running.Err() != nil {
			return fmt.Errorf("interrupted; continue with --from-line %d", max(m.line, im.fromLine))
		}
		if m.line < im.fromLine {
			continue
		}
		if err := im.sendLine(ctx, m, nextID); err != nil {
			return fmt.Errorf("line %d: %w; the lines before it are imported, and --from-line %[1]d sends it again", m.line, err)
		}
		sent++
		if done, _ := checked.Seek(0, io.SeekCurrent); showsProgress && done < size {
			progress.Show(done, size)
		}
	}
	return nil
}

func (im *importer) sendLine(ctx context.Context, m *importedMessage, nextID func() string) error {
	h := m.header
	h.BornTimestamp = cmp.Or(h.BornTimestamp, time.Now().UnixMilli())
	if id, _ := message.GetProperty(h.Properties, message.PropertyUniqKey); id == nil {
		h.Properties = message.AppendProperty(h.Properties, message.PropertyUniqKey, nextID())
	}
	targets := im.sources[m.broker].targets
	// The CLUSTER property marks a message that has been stored before, but the messages of a batch
	// record lack it. Add it, or an idempotent topic would take equal lines for a producer's
	// retries and drop them.
	if mark, _ := message.GetProperty(h.Properties, message.PropertyCluster); mark == nil {
		h.Properties = message.AppendProperty(h.Properties, message.PropertyCluster, targets[0].Broker.Cluster)
	}
	_, err := im.Send(ctx, targets[int(m.queue)%len(targets)], h, m.body)
	return err
}
