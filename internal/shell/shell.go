// Package shell quotes names for the commands that errors and diagnoses advise an operator to run.
package shell

import "strings"

// Word returns a name as one argument of a command that an operator will paste into a shell.
// Clients choose the names of groups and topics, and their own ids. For example, old|id is a legal
// name of a group, and unquoted it would run the program id. A name such as -y gets -- before it,
// so that the command does not take it for a flag.
func Word(name string) string {
	isSpecial := func(r rune) bool {
		isAlphanumeric := ('a' <= r && r <= 'z') || ('A' <= r && r <= 'Z') || ('0' <= r && r <= '9')
		return !isAlphanumeric && !strings.ContainsRune("%@_-.:", r)
	}
	word := name
	if strings.ContainsFunc(name, isSpecial) {
		word = Quote(name)
	}
	if strings.HasPrefix(name, "-") {
		return "-- " + word
	}
	return word
}

// Quote returns a text as one word of a shell.
func Quote(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }
