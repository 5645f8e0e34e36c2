package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// block is a fenced block of a document that a reader acts on: commands, or lines to add to a file.
// CONTRIBUTING.md has the conventions.
type block struct {
	place    string   // the page and the line, for messages
	language string   // sh for commands
	text     string   // without its indentation
	hosts    []string // from a first line such as "# on mq0 and mq1"
	file     string   // from a first line such as "# /etc/peregrine/broker.conf", in other languages than sh
	output   string   // the text block directly after it
}

var (
	fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w+)\n(.*?)^ *```$")
	hostsLine   = regexp.MustCompile(`\A# (?:(\S+) )?on ([a-z0-9-]+(?:(?:, | and )[a-z0-9-]+)*)\n`)
	fileLine    = regexp.MustCompile(`\A# (\S*[./]\S+)(?: on .*)?\n`)
)

// readPage returns the blocks of a document. The name is relative to docs/.
func readPage(t *testing.T, name string) []block {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "docs", name))
	if err != nil {
		t.Fatal(err)
	}
	blocks := parsePage(name, string(text))
	if len(blocks) == 0 {
		t.Fatalf("%s has no blocks", name)
	}
	return blocks
}

func parsePage(name, text string) (blocks []block) {
	previousEnd := 0
	for _, m := range fencedBlock.FindAllStringSubmatchIndex(text, -1) {
		b := block{place: fmt.Sprint(name, ":", strings.Count(text[:m[0]], "\n")+1), language: text[m[4]:m[5]]}
		for line := range strings.Lines(text[m[6]:m[7]]) {
			b.text += strings.TrimPrefix(line, text[m[2]:m[3]])
		}
		adjacent := len(blocks) > 0 && strings.TrimSpace(text[previousEnd:m[0]]) == ""
		previousEnd = m[1]
		if b.language == "text" && adjacent {
			blocks[len(blocks)-1].output = b.text
			continue
		}
		if on := hostsLine.FindStringSubmatch(b.text); on != nil {
			b.hosts = strings.Split(strings.ReplaceAll(on[2], " and ", ", "), ", ")
		}
		if file := fileLine.FindStringSubmatch(b.text); file != nil && b.language != "sh" {
			b.file = file[1]
			b.text = b.text[len(file[0]):]
		}
		blocks = append(blocks, b)
	}
	return blocks
}

// findBlock returns the first block of a page that contains text.
func findBlock(t *testing.T, name, text string) block {
	t.Helper()
	blocks := readPage(t, name)
	i := slices.IndexFunc(blocks, func(b block) bool { return strings.Contains(b.text, text) })
	if i < 0 {
		t.Fatalf("no block of %s has %q", name, text)
	}
	return blocks[i]
}

// varying matches what differs from run to run: hex ids, and numbers with their units, which
// includes durations, times and addresses. Digits within a name, as in mq1, do not count.
const varying = `(?:[0-9A-Fa-f]{12,}|\d[\d.,:hms]*(?:[nµm]s| ?[kKMGT]?i?B)?)`

var varyingOrEllipsis = regexp.MustCompile(`\.\.\.|\b` + varying)

// checkOutput requires that out has the lines that the page shows, in their order.
func (b block) checkOutput(out string) error {
	rest := oneSpace(out)
	for line := range strings.Lines(b.output) {
		line = oneSpace(line)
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
			return fmt.Errorf("%s shows %q, but the commands printed:\n%s", b.place, line, out)
		}
		rest = rest[found[1]:]
	}
	return nil
}

// oneSpace hides the widths of columns and the places where a page wraps a line.
func oneSpace(text string) string { return strings.Join(strings.Fields(text), " ") }

func TestBlocksOfAPageAreParsed(t *testing.T) {
	page := strings.ReplaceAll(`1. A step:

   '''sh
   # on mq0, mq1 and mq2
   if true; then
     date
   fi
   '''

   '''text
   today
   '''

'''properties
# /etc/peregrine/broker.conf on mq1
a=b
'''

This is no output:

'''text
tomorrow
'''
`, "'", "`")
	got := fmt.Sprintf("%q", parsePage("p", page))
	want := `[{"p:3" "sh" "# on mq0, mq1 and mq2\nif true; then\n  date\nfi\n" ["mq0" "mq1" "mq2"] "" "today\n"} ` +
		`{"p:14" "properties" "a=b\n" ["mq1"] "/etc/peregrine/broker.conf" ""} {"p:21" "text" "tomorrow\n" [] "" ""}]`
	if got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestShownOutputIsCompared(t *testing.T) {
	b := block{output: "mq1:10911  master  2.5 MiB\n...\nid 0A00000712670000 after 6m10s ... done\n"}
	for out, matches := range map[string]bool{
		"mq1:10911 master 17 B\nother\nid 7F00000100002A9F after 350ms, at last done": true,
		"mq2:10911 master 17 B\nid 7F00000100002A9F after 1s and done":                false,
		"mq1:10911 slave 17 B\nid 7F00000100002A9F after 1s and done":                 false,
		"id 7F00000100002A9F after 1s and done\nmq1:10911 master 17 B":                false,
	} {
		if err := b.checkOutput(out); (err == nil) != matches {
			t.Errorf("%q: %v", out, err)
		}
	}
}
