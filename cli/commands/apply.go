package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"peregrine/admin"
	"peregrine/internal/plural"
	"peregrine/internal/textfile"
)

// apply is one run of the command. It plans all steps from what the brokers have, and only then
// takes the first. So a step that is refused changes nothing, and a run can always be repeated.
type apply struct {
	*app
	file          string
	dryRun, prune bool

	steps     []applyStep
	deletions []applyStep // they come last
}

// applyStep changes one object on one broker, or deletes it from all.
type applyStep struct {
	Action     string   `json:"action"` // create, update or delete
	Kind       string   `json:"kind"`
	Name       string   `json:"name"`
	Brokers    []string `json:"brokers"`
	Difference []string `json:"difference,omitempty"`

	run func() error
}

func (a *app) applyCommand() *cobra.Command {
	p := &apply{app: a}
	cmd := a.command("apply", "Create or update topics, groups, users and quotas from a YAML file", p.run)
	cmd.Long = "Create what the file defines, and change what differs from it. \"peregrine cluster export\" writes such a file."
	cmd.Example = "  peregrine cluster export > cluster.yaml\n  peregrine apply -f cluster.yaml --dry-run"
	flags := cmd.Flags()
	flags.StringVarP(&p.file, "file", "f", "", "read this YAML `FILE`; - is the standard input")
	flags.BoolVar(&p.dryRun, "dry-run", false, "only show what would change")
	flags.BoolVar(&p.prune, "prune", false, "also delete the topics, groups, users and quotas that the file does not list, "+
		"if it has a section for their kind")
	_ = cmd.MarkFlagRequired("file")
	return a.destructive(cmd)
}

func (p *apply) run(ctx context.Context, _ []string) error {
	if p.prune && p.onlyBroker != "" {
		return errOneBroker
	}
	wanted, err := p.readFile()
	if err != nil {
		return admin.Usagef("%s: %w", p.file, err)
	}
	intent := admin.ViaCatalog
	if p.dryRun {
		intent = admin.Reading
	} else if len(wanted.Topics) > 0 {
		// Topics must be compared on each broker name. A broker name that is down may lack a topic
		// or some of its queues, even if all the running brokers agree with the file.
		intent = admin.OnEachBroker
	}
	if err := p.Begin(ctx, intent); err != nil {
		return err
	}
	if err := p.plan(ctx, wanted); err != nil {
		return fmt.Errorf("%w; nothing was changed", err)
	}
	steps := slices.Concat(p.steps, p.deletions)
	if len(steps) == 0 {
		p.out.Line("no changes")
		return nil
	}
	counts := map[string]int{}
	p.out.Table("ACTION", "KIND", "NAME", "BROKERS", "DIFFERENCE")
	for _, s := range steps {
		counts[s.Action]++
		p.out.Row(s, s.Action, s.Kind, s.Name, strings.Join(s.Brokers, ","), strings.Join(s.Difference, " "))
	}
	if p.dryRun {
		return nil
	}
	if counts["create"] < len(steps) {
		err := p.confirm("make %s and %s", plural.Count(counts["update"], "update"), plural.Count(counts["delete"], "deletion"))
		if err != nil {
			return err
		}
	}
	for i, s := range steps {
		if err := s.run(); err != nil {
			return fmt.Errorf("cannot %s %s %s: %w; %d of %d changes are done, so run the command again for the rest",
				s.Action, s.Kind, s.Name, err, i, len(steps))
		}
	}
	p.out.Line("made %s", plural.Count(len(steps), "change"))
	return nil
}

func (p *apply) readFile() (definitions, error) {
	source := p.stdin
	if p.file != "-" {
		f, err := os.Open(p.file)
		if err != nil {
			return definitions{}, errors.Unwrap(err) // the caller names the file
		}
		defer f.Close()
		source = f
	}
	text, err := io.ReadAll(io.LimitReader(textfile.NewReader(source), definitionsBytesMax+1))
	if err != nil {
		return definitions{}, err
	}
	return parseDefinitions(text)
}

// besideFile resolves a path that the file names.
func (p *apply) besideFile(path string) (string, error) {
	if !filepath.IsAbs(path) {
		path = filepath.Join(filepath.Dir(p.file), path)
	}
	return filepath.Abs(path)
}

// plan puts topics last. A topic brings clients to a broker, which must know their users by then,
// and would create their groups with the default settings.
func (p *apply) plan(ctx context.Context, wanted definitions) error {
	masters, err := p.allMasters(ctx)
	if err == nil && p.prune {
		// Pruning needs all broker names to be up. An object that exists only on a broker name that
		// is down would not be deleted, although the file does not list it.
		err = cmp.Or(p.CheckComplete(ctx), p.ConnectNameServers())
	}
	if err == nil && wanted.Quotas != nil {
		err = p.planQuotas(ctx, masters, wanted.Quotas)
	}
	if err == nil && wanted.Users != nil {
		err = p.planUsers(ctx, wanted.Users)
	}
	if err == nil && wanted.Groups != nil {
		err = p.planGroups(ctx, masters, wanted.Groups)
	}
	if err == nil && wanted.Topics != nil {
		err = p.planTopics(ctx, masters, wanted.Topics)
	}
	return err
}

// allMasters fails if a broker name has only slaves, whose tables may be out of date.
func (a *app) allMasters(ctx context.Context) ([]admin.Server, error) {
	brokers, err := a.BrokersOfOneCluster(ctx)
	for _, b := range brokers {
		if b.ID != 0 {
			return nil, fmt.Errorf(`broker %s has no master; see "peregrine health"`, b.Name)
		}
	}
	return brokers, err
}

// put adds a step, unless the object exists and there is no difference.
func (p *apply) put(kind, name string, b admin.Server, exists bool, difference []string, run func() error) {
	if !exists {
		p.steps = append(p.steps, applyStep{"create", kind, name, []string{b.Name}, difference, run})
	} else if len(difference) > 0 {
		p.steps = append(p.steps, applyStep{"update", kind, name, []string{b.Name}, difference, run})
	}
}

func (p *apply) extendLastStep(then func() error) {
	last := &p.steps[len(p.steps)-1]
	first := last.run
	last.run = func() error {
		if err := first(); err != nil {
			return err
		}
		return then()
	}
}

func (p *apply) delete(kind, name string, brokers []admin.Server, run func() error, lost ...string) {
	p.deletions = append(p.deletions, applyStep{"delete", kind, name, admin.BrokerNamesOf(brokers), lost, run})
}

// pruned returns the sorted names of the objects to delete.
func pruned[T, D any](p *apply, present admin.Inventory[T], wanted map[string]D) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(present)), func(name string) bool {
		_, isWanted := wanted[name]
		return isWanted || !p.prune
	})
}

// exportDefinitions serves cluster export.
func (a *app) exportDefinitions(ctx context.Context, _ []string) error {
	if a.json {
		return admin.Usagef("the export is YAML; leave out --json and --template")
	}
	if err := a.CheckComplete(ctx); err != nil { // --prune would delete the topics that the file lacks
		return err
	}
	masters, err := a.allMasters(ctx)
	if err != nil {
		return err
	}
	topics, topicsErr := a.readTopics(ctx, masters)
	groups, groupsErr := a.readGroups(ctx, masters)
	users, usersErr := admin.ReadInventory(masters, func(b admin.Server) (map[string]userDefinition, error) { return a.usersIfAny(ctx, b) })
	quotas, quotasErr := admin.ReadInventory(masters, func(b admin.Server) (map[string]quotaDefinition, error) {
		return a.quotasIfAny(ctx, b)
	})
	if err := cmp.Or(topicsErr, groupsErr, usersErr, quotasErr); err != nil {
		return err
	}

	// For topics and groups, merge gets no list of masters, so it is no conflict if some brokers
	// lack one. A topic need not be on every broker, and a broker creates a group when the group is
	// first used there.
	var conflicts []string
	d := definitions{
		Topics: merge("topic", topics, defineTopic, nil, &conflicts),
		Groups: merge("group", groups, defineGroup, nil, &conflicts),
		Users:  merge("user", users, func(d userDefinition) userDefinition { return d }, masters, &conflicts),
		Quotas: merge("quota", quotas, func(d quotaDefinition) quotaDefinition { return d }, masters, &conflicts),
	}
	for _, conflict := range conflicts {
		a.note("%s", conflict)
	}
	if conflicts != nil {
		return errors.New("the brokers differ, as listed above; " +
			`export the broker that is right with --broker, and give that file to "peregrine apply"`)
	}
	for name, topic := range d.Topics {
		d.Topics[name] = topic.placedAs(topics[name], len(masters))
	}
	encoder := yaml.NewEncoder(a.stdout)
	encoder.SetIndent(2)
	return errors.Join(encoder.Encode(d), encoder.Close())
}

// merge returns the definitions of the first holders. It adds a conflict for each broker that has
// another one, and for each of required that has none.
func merge[T, D any](kind string, all admin.Inventory[T], define func(T) D, required []admin.Server, conflicts *[]string) map[string]D {
	merged := map[string]D{}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		holders := all.Holders(name)
		merged[name] = define(all[name][holders[0]])
		for _, b := range holders[1:] {
			if list := difference(merged[name], define(all[name][b])); list != nil {
				*conflicts = append(*conflicts, fmt.Sprintf("%s %s on %s differs from %s: %s", kind, name, b.Name, holders[0].Name,
					strings.Join(list, " ")))
			}
		}
		for _, b := range required {
			if _, ok := all[name][b]; !ok {
				*conflicts = append(*conflicts, fmt.Sprintf("%s %s is on %s, but not on %s", kind, name, holders[0].Name, b.Name))
			}
		}
	}
	return merged
}
