// Package commands implements the commands that talk to a running cluster, such as produce,
// consume, topic and health, our mqadmin, and the contexts that say how to reach a cluster.
// docs/reference/cli.md describes them. They parse flags, ask for confirmation and print; package
// admin is their client.
//
// A command validates its arguments and connects to every broker that it will change before it
// changes the first.
package commands

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/term"

	"peregrine/admin"
	"peregrine/internal/exit"
	"peregrine/internal/output"
	"peregrine/internal/plural"
)

// app is the state of one run of one command.
type app struct {
	*admin.Client
	options
	json, yes bool // json is also set by a template
	template  string
	// warnsOfMissed is set for mqadmin, whose scripts expect success although a broker is down.
	warnsOfMissed bool

	contextName    string
	contextImplied bool // a context is in use that the command line does not name

	out            *output.Printer
	stdin          io.Reader
	stdout, stderr io.Writer
}

// Commands returns the commands of this package.
func Commands() []*cobra.Command { return new(app).commands() }

func (a *app) commands() []*cobra.Command {
	commands := []*cobra.Command{a.produceCommand(), a.consumeCommand(), a.topicCommand(), a.groupCommand(), a.messageCommand(),
		a.dlqCommand(), a.clusterCommand(), a.configCommand(), a.userCommand(), a.aclCommand(), a.quotaCommand(),
		a.liteCommand(), a.topCommand(), a.applyCommand()}
	commands = append(commands, a.requestCommand(), a.replyCommand(), a.healthCommand(), a.stallsCommand(), a.bundleCommand(),
		a.backupCommand())
	for _, cmd := range commands {
		a.addFlags(cmd.PersistentFlags())
		_ = cmd.RegisterFlagCompletionFunc("broker", a.complete((*admin.Client).BrokerNames))
		_ = cmd.RegisterFlagCompletionFunc("context", completeContexts)
	}
	return append(commands, a.contextCommand())
}

// addFlags adds the flags that all commands share.
func (a *app) addFlags(flags *pflag.FlagSet) {
	a.options.addFlags(flags)
	flags.StringVar(&a.contextName, "context", "", "use the addresses and credentials saved under this `NAME` by \"peregrine context set\"")
	a.addOutputFlags(flags)
}

func (a *app) addOutputFlags(flags *pflag.FlagSet) {
	flags.BoolVar(&a.json, "json", false, "print JSON, one object per line")
	flags.StringVar(&a.template, "template", "", "print each object of --json with this Go `TEMPLATE`, such as '{{.topic}}'")
}

// openOutput sets the streams and the printer.
func (a *app) openOutput(cmd *cobra.Command) (err error) {
	a.stdin = cmd.InOrStdin()
	a.stdout = cmd.OutOrStdout()
	a.stderr = cmd.ErrOrStderr()
	if a.template == "" {
		a.out = output.New(a.stdout, a.json)
		return nil
	}
	if a.json {
		return admin.Usagef("--json and --template exclude each other")
	}
	a.json = true
	a.out, err = output.NewTemplate(a.stdout, a.template)
	return err
}

// CommandFirst moves shared flags that precede one of commands behind it, so that
// "-n ADDR topic list" is not taken for the flags of serve. It returns other arguments unchanged.
func CommandFirst(args []string, commands []*cobra.Command) []string {
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	flags.SetOutput(io.Discard)
	flags.SetInterspersed(false)
	new(app).addFlags(flags)
	if flags.Parse(args) != nil {
		return args
	}
	words := 1
	// "peregrine controller" by itself runs a server. Only its subcommands take the flags of the
	// admin commands, so look at the second word.
	if flags.Arg(0) == "controller" {
		words = 2
		commands = ControllerCommands()
	}
	if !slices.ContainsFunc(commands, func(c *cobra.Command) bool { return c.Name() == flags.Arg(words-1) }) {
		return args
	}
	at := len(args) - flags.NArg()
	return slices.Concat(args[at:at+words], args[:at], args[at+words:])
}

// command returns a command that calls run. The words after the first in use declare its arguments:
// NAME is required, [NAME] optional, and NAME... repeatable. TOPIC and GROUP are validated and
// completed.
func (a *app) command(use, short string, run func(ctx context.Context, args []string) error) *cobra.Command {
	declared := strings.Fields(use)[1:]
	kind := func(i int) string {
		if last := len(declared) - 1; i > last && last >= 0 && strings.Contains(declared[last], "...") {
			i = last
		} else if i > last {
			return ""
		}
		return strings.Trim(declared[i], "[].")
	}
	cmd := &cobra.Command{Use: use, Short: short}
	cmd.Flags().SortFlags = false
	cmd.Args = func(_ *cobra.Command, args []string) error {
		if n := len(args); n < len(declared) && declared[n][0] != '[' {
			return missingArgument(declared, n)
		}
		for i, arg := range args {
			switch kind(i) {
			case "":
				return fmt.Errorf("unexpected argument %q", arg)
			case "TOPIC", "GROUP":
				if err := admin.CheckName(strings.ToLower(kind(i)), arg); err != nil {
					return err
				}
			}
		}
		return nil
	}
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if kind(len(args)) == "FILE" {
			return nil, cobra.ShellCompDirectiveDefault
		}
		list := completions[kind(len(args))]
		if list == nil || cmd.Name() == "create" {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return a.complete(list)(cmd, args, prefix)
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return a.execute(cmd, func() error {
			notes, err := a.applyContext(cmd.Flags())
			if err != nil {
				return err
			}
			for _, note := range notes {
				a.note("%s", note)
			}
			if err := a.openClient(); err != nil {
				return err
			}
			defer a.Close()
			return a.finish(run(cmd.Context(), args))
		})
	}
	return cmd
}

// finish adds the brokers that a command has missed to its error, which may be nil.
func (a *app) finish(runErr error) error {
	err := a.Finish(runErr)
	if err != nil && runErr == nil && a.warnsOfMissed {
		a.note("warning: %v", err)
		return nil
	}
	return err
}

// execute calls run with the output open, and gives its error an exit code.
func (a *app) execute(cmd *cobra.Command, run func() error) error {
	if err := a.openOutput(cmd); err != nil {
		return err
	}
	err := run()
	err = cmp.Or(err, a.out.Flush())
	if err == nil {
		return nil
	}
	line := errors.New(output.Printable(err.Error()))
	if admin.IsUsageError(err) {
		return line
	}
	return exit.With(exit.Failed, line)
}

// missingArgument explains why a command needs more than the given number of arguments. Once there
// is one, any of them may be the one that was left out.
func missingArgument(declared []string, given int) error {
	if given == 0 {
		return fmt.Errorf("%s is missing", strings.Trim(declared[0], "."))
	}
	return fmt.Errorf("expected %s, but got only %s", strings.Join(declared, " "), plural.Count(given, "argument"))
}

// parent returns a command that only holds others. Without RunE, cobra would print the help and
// succeed for a misspelled one.
func parent(name, short string, children ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: name, Short: short, Args: cobra.NoArgs}
	cmd.RunE = func(*cobra.Command, []string) error { return cmd.Help() }
	cmd.AddCommand(children...)
	return cmd
}

// lister returns the names of one kind. Its client exists only once the flags are parsed.
type lister func(*admin.Client, context.Context) ([]string, error)

// completions is read-only. Its keys are the kinds of arguments.
var completions = map[string]lister{
	"TOPIC":         (*admin.Client).TopicNames,
	"GROUP":         (*admin.Client).GroupNames,
	"USER":          (*admin.Client).UserNames,
	"SETTING":       (*admin.Client).SettingNames,
	"SETTING=VALUE": (*admin.Client).SettingNames,
}

// complete returns a shell completion from a list of names. It omits names that a shell could
// interpret, and gives up quickly.
func (a *app) complete(list lister) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, prefix string) (found []string, _ cobra.ShellCompDirective) {
		_, err := a.applyContext(cmd.Flags())
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		if !cmd.Flags().Changed("timeout") {
			a.timeout = time.Second
		}
		if a.openClient() == nil {
			defer a.Close()
			a.SkipDownWarning()
			found, _ = list(a.Client, cmd.Context())
		}
		return slices.DeleteFunc(found, func(name string) bool {
			return !strings.HasPrefix(name, prefix) || !admin.LegalName(strings.ReplaceAll(name, ".", "_"))
		}), cobra.ShellCompDirectiveNoFileComp
	}
}

// isTerminal is a variable for tests.
var isTerminal = func(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// destructive adds the flag that confirm obeys.
func (a *app) destructive(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().BoolVarP(&a.yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

// confirm asks whether to do something, which is described in the imperative.
func (a *app) confirm(format string, args ...any) error {
	if a.yes {
		return nil
	}
	action := fmt.Sprintf(format, args...)
	if !isTerminal(a.stdin) {
		return fmt.Errorf("this would %s, and there is no terminal to confirm it; pass --yes", action)
	}
	if err := a.out.Flush(); err != nil {
		return err
	}
	fmt.Fprintf(a.stderr, "This will %s. Continue? [y/N] ", output.Printable(action))
	reply, _ := bufio.NewReader(a.stdin).ReadString('\n')
	if reply = strings.ToLower(strings.TrimSpace(reply)); reply != "y" && reply != "yes" {
		return errors.New("canceled; nothing was changed")
	}
	return nil
}

// note prints a remark that is not part of the result.
func (a *app) note(format string, args ...any) {
	_ = a.out.Flush() // keeps the order on a terminal; the last Flush repeats the error
	fmt.Fprintln(a.stderr, output.Printable(fmt.Sprintf(format, args...)))
}

// noteIfNone explains an empty table to a person. A program that reads JSON needs no explanation.
func (a *app) noteIfNone(rows int, format string, args ...any) {
	if rows == 0 && !a.json {
		a.note(format, args...)
	}
}

// done reports a change to a topic or group.
func (a *app) done(action, kind, name string, brokers []admin.Server) {
	list := admin.BrokerNamesOf(brokers)
	a.out.Object(map[string]any{"action": action, kind: name, "brokers": list})
	a.out.Line("%s %s %s on %s", action, kind, name, strings.Join(list, ", "))
}

// doneUnless reports a change if err, which is its outcome, is nil. It returns err.
func (a *app) doneUnless(err error, action, kind, name string, brokers []admin.Server) error {
	if err == nil {
		a.done(action, kind, name, brokers)
	}
	return err
}

// interruptible returns a context that the first SIGINT or SIGTERM cancels. A second one ends the
// process.
func interruptible(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	return ctx, stop
}

// queueFlag adds --queue, whose usage must state the default in words.
func queueFlag(flags *pflag.FlagSet, id *int32, usage string) {
	flags.Int32VarP(id, "queue", "q", 0, usage) // the help would show any other default as a number
	*id = admin.AllQueues
}
