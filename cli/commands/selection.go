package commands

import (
	"strings"

	"github.com/spf13/cobra"

	"peregrine/admin"
)

// selection has the flags with which "consume", "topic export" and "dlq" choose messages.
type selection struct {
	from, to      admin.Position
	key, tag, sql string
	// needsValues is for commands that change the messages. For the others, an empty tag means all.
	needsValues bool
}

// addFlags adds all flags but --from. verb says what the command does with a message.
func (s *selection) addFlags(cmd *cobra.Command, verb string) {
	flags := cmd.Flags()
	flags.Var(&s.to, "to", "the position in each queue before which to stop (default end)")
	flags.StringVarP(&s.key, "key", "k", "", verb+" only messages with this `KEY`")
	flags.StringVarP(&s.tag, "tag", "t", "", verb+" only messages with one of these `TAGS`, separated by ||")
	flags.StringVar(&s.sql, "sql", "", verb+" only messages that match this SQL92 `EXPRESSION`")
	cmd.MarkFlagsMutuallyExclusive("tag", "sql")
	cmd.PreRunE = func(*cobra.Command, []string) error {
		switch {
		// An empty filter, as from an unset variable in a script, would select all messages.
		case flags.Changed("key") && (s.key == "" || strings.Contains(s.key, " ")):
			return admin.Usagef("a key must not be empty or contain a space")
		case s.needsValues && ((flags.Changed("tag") && s.tag == "") || (flags.Changed("sql") && s.sql == "")):
			return admin.Usagef("--tag and --sql must not be empty; leave the flag out to select all messages")
		case s.from.IsAfter(s.to):
			return admin.Usagef("the time range ends before it begins; give the earlier time in --from")
		}
		return nil
	}
}
