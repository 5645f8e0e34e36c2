package interop

import (
	"fmt"
	"regexp"
	"strings"
)

// Block is a fenced block of a document that a reader acts on: commands, or lines to add to a file.
// CONTRIBUTING.md has the conventions.
type Block struct {
	Place    string   // the page and the line, for messages
	Language string   // sh for commands
	Text     string   // without its indentation
	Hosts    []string // from a first line such as "# on mq0 and mq1"
	File     string   // from a first line such as "# /etc/peregrine/broker.conf", in other languages than sh
	Output   string   // the text block directly after it
}

var (
	fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w+)\n(.*?)^ *```$")
	hostsLine   = regexp.MustCompile(`\A# (?:(\S+) )?on ([a-z0-9-]+(?:(?:, | and )[a-z0-9-]+)*)\n`)
	fileLine    = regexp.MustCompile(`\A# (\S*[./]\S+)(?: on .*)?\n`)
)

func parsePage(name, text string) (blocks []Block) {
	previousEnd := 0
	for _, m := range fencedBlock.FindAllStringSubmatchIndex(text, -1) {
		b := Block{Place: fmt.Sprint(name, ":", strings.Count(text[:m[0]], "\n")+1), Language: text[m[4]:m[5]]}
		for line := range strings.Lines(text[m[6]:m[7]]) {
			b.Text += strings.TrimPrefix(line, text[m[2]:m[3]])
		}
		adjacent := len(blocks) > 0 && strings.TrimSpace(text[previousEnd:m[0]]) == ""
		previousEnd = m[1]
		if b.Language == "text" && adjacent {
			blocks[len(blocks)-1].Output = b.Text
			continue
		}
		if on := hostsLine.FindStringSubmatch(b.Text); on != nil {
			b.Hosts = strings.Split(strings.ReplaceAll(on[2], " and ", ", "), ", ")
		}
		if file := fileLine.FindStringSubmatch(b.Text); file != nil && b.Language != "sh" {
			b.File = file[1]
			b.Text = b.Text[len(file[0]):]
		}
		blocks = append(blocks, b)
	}
	return blocks
}

// varying matches what differs from run to run: hex ids, and numbers with their units, which
// includes durations, times and addresses. Digits within a name, as in mq1, do not count.
const varying = `(?:[0-9A-Fa-f]{12,}|\d[\d.,:hms]*(?:[nµm]s| ?[kKMGT]?i?B)?)`

var varyingOrEllipsis = regexp.MustCompile(`\.\.\.|\b` + varying)

// CheckOutput requires that out has the lines that the page shows, in their order.
func (b Block) CheckOutput(out string) error {
	rest := OneSpace(out)
	for line := range strings.Lines(b.Output) {
		line = OneSpace(line)
		pattern := ""
		end := 0
		for _, m := range varyingOrEllipsis.FindAllStringIndex(line, -1) {
			pattern += regexp.QuoteMeta(line[end:m[0]])
			if line[m[0]:m[1]] == "..." {
				pattern = strings.TrimSuffix(pattern, " ") + ".*?"
			} else {
				pattern += varying
			}
			end = m[1]
		}
		found := regexp.MustCompile(pattern + regexp.QuoteMeta(line[end:])).FindStringIndex(rest)
		if found == nil {
			return fmt.Errorf("%s shows %q, but the commands printed:\n%s", b.Place, line, out)
		}
		rest = rest[found[1]:]
	}
	return nil
}

// OneSpace hides the widths of columns and the places where a page wraps a line.
func OneSpace(text string) string { return strings.Join(strings.Fields(text), " ") }
