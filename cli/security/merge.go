package security

import (
	"fmt"
	"maps"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/textfile"
)

func mergeCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "merge PRESENT NEW",
		Short: `Give a broker.conf of "security init" the other settings of a node that already runs`,
		Long: "Rewrite the file NEW, which \"peregrine security init\" or \"add\" has written. It keeps its keys for TLS and ACL,\n" +
			"and takes all other lines from the file PRESENT, which does not change.",
		Example: "  peregrine security merge /etc/peregrine/broker.conf /etc/peregrine/n0/broker.conf",
		Args:    cobra.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error {
			if err := merge(args[0], args[1]); err != nil {
				return exit.With(exit.Failed, err)
			}
			return nil
		},
	}
}

func merge(presentPath, newPath string) error {
	present, err := textfile.Read(presentPath)
	if err != nil {
		return err
	}
	changes, err := readProtection(newPath)
	if err != nil {
		return fmt.Errorf("%s: %w", newPath, err)
	}
	cfg, report, err := cmdline.Load([]string{"-c", presentPath}, os.Getenv, os.ReadFile)
	if err != nil {
		return err
	}
	// The merged file reads no tls.config.file, which would override the new certificate. Without
	// the other keys of that file, the node might stop asking for client certificates.
	for _, key := range slices.Sorted(maps.Keys(report.Origins)) {
		isReplaced := slices.ContainsFunc(changes, func(c config.Change) bool { return c.Key == key })
		if origin := report.Origins[key]; origin.Name != "" && origin.Name == cfg.TLSConfigFile && !isReplaced {
			return fmt.Errorf("%s sets %s, but the merged file will not read that file; move its lines to %s, and merge again",
				origin.Name, key, presentPath)
		}
	}
	// A broker refuses to start with a secret in this key and another in a file.
	const inlineSecret = "peregrine.clusterSecret"
	if report.Origins[inlineSecret].Name == presentPath {
		changes = append(changes, config.Change{Key: inlineSecret})
	}
	merged, err := config.EditFile(present, changes)
	if err != nil {
		return fmt.Errorf("%s: %w", presentPath, err)
	}
	return replaceFile(newPath, 0o600, string(merged))
}

// readProtection returns the values that a file has for the keys of writeProtection.
func readProtection(path string) (changes []config.Change, err error) {
	text, err := textfile.Read(path)
	if err != nil {
		return nil, err
	}
	settings, err := config.ParseChange(text)
	if err != nil {
		return nil, err
	}
	var protection conf
	writeProtection(&protection, "", "")
	keys, _ := config.ParseChange([]byte(protection.String())) // conf escapes what it writes
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		value, found := settings[key]
		if !found {
			return nil, fmt.Errorf(`%s is missing; name the present file first, and the file of "peregrine security init" second`, key)
		}
		changes = append(changes, config.Change{Key: key, To: value})
	}
	return changes, nil
}
