package config

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Rank is the precedence of a configuration source. The highest wins.
type Rank int

const (
	FromDefault    Rank = iota
	FromNamesrvEnv      // NAMESRV_ADDR and JavaProperties; the file overrides them, as in Apache
	FromFile
	FromEnv
	FromFlag
	FromArgument
)

// Origin is the source of a value.
type Origin struct {
	Rank Rank
	Name string // file, variable or flag; "" for defaults and arguments
	Line int    // in a file
}

func (o Origin) String() string {
	switch o.Rank {
	case FromFile:
		if o.Line == 0 {
			return o.Name
		}
		return fmt.Sprintf("%s:%d", o.Name, o.Line)
	case FromEnv, FromNamesrvEnv:
		return "environment " + o.Name
	case FromFlag:
		return "flag " + o.Name
	case FromArgument:
		return "argument"
	}
	return "default"
}

// Setting is an unparsed key and value, with whitespace trimmed.
type Setting struct {
	Key    string // as written
	Value  string
	Origin Origin

	padded        bool   // whitespace was trimmed
	followsSecret bool   // the line before has a secret, which may have wrapped into this line
	inProxyFile   string // how rmq-proxy.json spells Key, if it comes from there
}

// written returns the key as the user can find it in its source.
func (s Setting) written() string { return cmp.Or(s.inProxyFile, s.Key) }

func (s Setting) String() string {
	return fmt.Sprintf("%s: %s=%s", s.Origin, s.written(), Redact(s.Key, s.Value))
}

// withoutValue is for an unknown key, which may be a misspelled one for a secret.
func (s Setting) withoutValue() Setting {
	s.Value = "…"
	return s
}

// Redact returns value for display, or a placeholder if key may hold a secret. It also hides
// credentials in JSON, whose key may be misspelled, and a password in a URL.
func Redact(key, value string) string {
	if scheme, rest, isURL := strings.Cut(value, "://"); isURL {
		if at := strings.LastIndex(rest, "@"); at > 0 && strings.Contains(rest[:at], ":") {
			value = scheme + "://(hidden)" + rest[at:]
		}
	}
	if value != "" && (secretKey.MatchString(key) || secretInJSON.MatchString(value)) {
		return "(hidden)"
	}
	return value
}

const secretWords = "(?i:password|secret|credential|token|initAuthenticationUser|exporterHeader)"

// secretKey matches a key whose value may be a secret, and secretInJSON a value with such a key.
var secretKey, secretInJSON = regexp.MustCompile(secretWords), regexp.MustCompile(`"` + secretWords)

// Error is a setting that prevents startup.
type Error struct {
	Setting
	Reason string // the expected value, or why this one is unsupported
}

func (e *Error) Error() string { return fmt.Sprintf("%s: %s", e.Setting, e.Reason) }

// Remark is a non-fatal message about a setting.
type Remark struct {
	Setting
	Text string
}

func (r Remark) String() string { return r.Setting.String() + ": " + r.Text }

// Print selects what to print instead of starting the broker.
type Print int

const (
	PrintNothing   Print = iota // start
	PrintAll                    // -p: all keys
	PrintImportant              // -m: the important keys only
)

// Report holds the diagnostics of Load. A setting appears in at most one list.
type Report struct {
	File          string // the configuration file, "" for none
	ProxyFile     string // the rmq-proxy.json, "" for none
	Print         Print
	Warnings      []Remark // values with a possibly unexpected effect
	Notes         []string // about the file itself; each starts with "FILE:LINE: " or "FILE: "
	Unknown       []Remark // keys unknown to both peregrine and Apache
	NotApplicable []Remark // Apache keys that have no effect
	Pending       []Remark // valid keys of unimplemented features
	// Origins maps each explicitly set key to the source of its effective value.
	Origins map[string]Origin
}

// Lines returns the messages to log at startup.
func (r *Report) Lines() []string {
	lines := slices.Clone(r.Notes)
	for _, w := range r.Warnings {
		lines = append(lines, w.String())
	}
	lines = appendGroups(lines, "unknown keys, ignored", r.Unknown)
	lines = appendGroups(lines, "keys without effect", r.NotApplicable)
	return appendGroups(lines, "keys of unimplemented features", r.Pending)
}

// appendGroups appends one line per distinct remark text, listing its keys and their origins.
func appendGroups(lines []string, title string, remarks []Remark) []string {
	var texts []string
	keys := map[string][]string{}
	for _, r := range remarks {
		if keys[r.Text] == nil {
			texts = append(texts, r.Text)
		}
		if key := r.written() + " (" + r.Origin.String() + ")"; !slices.Contains(keys[r.Text], key) {
			keys[r.Text] = append(keys[r.Text], key)
		}
	}
	for _, text := range texts {
		line := title
		if text != "" {
			line += " (" + text + ")"
		}
		lines = append(lines, line+": "+strings.Join(keys[text], ", "))
	}
	return lines
}
