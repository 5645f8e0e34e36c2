// Package cli implements the command line: flags, commands and Apache's launchers. The commands
// that run a server load its configuration and leave the rest to package node.
package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/bench"
	"peregrine/cli/commands"
	"peregrine/cli/doctor"
	"peregrine/cli/dump"
	"peregrine/cli/security"
	"peregrine/internal/exit"
	"peregrine/perf"
	"peregrine/wire"
)

// Main runs the command in args, which excludes the program name, and returns the exit code.
// version may be empty.
func Main(version string, args []string, stdout, stderr io.Writer) int {
	version = perf.Version(version)
	args, err := withImageRole(args)
	if err != nil {
		fmt.Fprintln(stderr, "peregrine:", err)
		return exit.Usage
	}
	if len(args) > 0 {
		if cmd := launcher(args[0], version); cmd != nil {
			return runLauncher(cmd, args[1:], stdout, stderr)
		}
	}
	root := &cobra.Command{
		Use:     "peregrine",
		Version: version,
		Long: "A broker and name server compatible with Apache RocketMQ.\n\n" +
			"The default command is serve, so \"peregrine -c broker.conf\" starts the broker.\n\n" +
			"Some messages name a page, such as docs/runbooks/full-disk.md. The packages and the image have these\n" +
			"pages in /usr/share/doc/peregrine. An archive has them beside its bin directory.",
		DisableSuggestions: true, // keeps usage errors to one line
	}
	root.SetVersionTemplate("{{.Version}}\n")
	root.AddCommand(serveCommand(version), namesrvCommand(version), bench.Command(), dump.Command(), doctor.Command(),
		security.Command(), restoreCommand(), controllerCommand(version), proxyCommand(version), versionCommand(version))
	clients := commands.Commands()
	root.AddCommand(clients...)
	addCompletion(root, stdout)
	groupCommands(root)
	if args = commands.CommandFirst(args, clients); impliesServe(args) {
		args = append([]string{"serve"}, args...)
	}
	return exit.Run(root, args, stdout, stderr)
}

// groupCommands arranges root's commands in sections for --help. Cobra sorts each section by name,
// and shows a command that is in none under "Additional Commands".
func groupCommands(root *cobra.Command) {
	for _, section := range []struct{ title, names string }{
		{"Start here:", "serve produce consume"},
		{"Topics, consumer groups and messages:", "topic group message dlq lite request reply apply"},
		{"Users, ACL and quotas:", "user acl quota security"},
		{"Operate a cluster:", "cluster config context health top stalls support-bundle"},
		{"Back up and restore:", "backup restore"},
		{"Run one role of a cluster:", "namesrv controller proxy"},
		{"Check, repair and measure:", "doctor dump bench"},
	} {
		root.AddGroup(&cobra.Group{ID: section.title, Title: section.title})
		for _, cmd := range root.Commands() {
			if slices.Contains(strings.Fields(section.names), cmd.Name()) {
				cmd.GroupID = section.title
			}
		}
	}
}

// addCompletion adds cobra's completion command. By itself, it would print its help and succeed for
// an unknown shell, and a profile would then run that text.
func addCompletion(root *cobra.Command, stdout io.Writer) {
	// Set the output first: cobra's completion command keeps the writer that the root has when the
	// command is created.
	root.SetOut(stdout)
	root.InitDefaultCompletionCmd()
	cmd, _, _ := root.Find([]string{"completion"})
	cmd.RunE = func(*cobra.Command, []string) error { return cmd.Help() }
}

// impliesServe reports whether args starts with serve's flags or settings instead of a command.
func impliesServe(args []string) bool {
	if len(args) == 0 {
		return true
	}
	first := args[0]
	asksForInformation := slices.Contains([]string{"-h", "--help", "-v", "--version"}, first)
	isFlagOrSetting := first == "" || first[0] == '-' || strings.Contains(first, "=")
	return !asksForInformation && isFlagOrSetting
}

func versionCommand(version string) *cobra.Command {
	cmd := &cobra.Command{Use: "version", Short: "Print the version", Args: cobra.NoArgs}
	codes := cmd.Flags().Bool("codes", false, "also list the supported request codes")
	cmd.Run = func(cmd *cobra.Command, _ []string) {
		fmt.Fprintln(cmd.OutOrStdout(), version)
		if *codes {
			printCodes(cmd.OutOrStdout(), "%[1]d %[2]s %[3]s\n")
		}
	}
	return cmd
}

// printCodes formats the number, name, role and need of each request code that the process serves.
func printCodes(w io.Writer, format string) {
	for _, row := range wire.SupportedCodes() {
		switch {
		case row.ServedBy.IsBroker():
			fmt.Fprintf(w, format, row.Code, row.Name, "broker", row.Need)
		case row.ServedBy == wire.ByNamesrv:
			fmt.Fprintf(w, format, row.Code, row.Name, "namesrv", row.Need)
		}
	}
}
