package lint

import (
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// translations maps each Chinese page to its English page.
var translations = map[string]string{
	"docs/zh/README.md":           "README.md",
	"docs/zh/differences.md":      "docs/use/differences.md",
	"docs/zh/message.md":          "docs/internals/message.md",
	"docs/zh/replace-a-broker.md": "docs/migrate/replace-a-broker.md",
	"docs/zh/rocketmq-4.md":       "docs/migrate/rocketmq-4.md",
}

// pageFacts is what a translation must not change.
type pageFacts struct {
	Blocks  []string // fenced blocks, and commands that are indented, without their comments
	Code    []string // words in backticks
	Figures []string
	Rows    []string // the figures of each row of a table, so that a figure cannot change its place
	Links   []string // targets, from the root of the repository
}

var (
	indentedCommand = regexp.MustCompile(`(?m)^    (make [^#\n]*)`)
	codeSpan        = regexp.MustCompile("`[^`]+`")
	figure          = regexp.MustCompile(`\d+(?:[.,]\d+)*`)
	tableRow        = regexp.MustCompile(`(?m)^\|.*`)
)

// factsOf sorts the facts that stand in sentences, because the two languages order them
// differently.
func factsOf(file, text string) pageFacts {
	facts := pageFacts{Blocks: fenced.FindAllString(text, -1)}
	prose := fenced.ReplaceAllString(text, "")
	for _, m := range indentedCommand.FindAllStringSubmatch(prose, -1) {
		facts.Blocks = append(facts.Blocks, strings.TrimSpace(m[1]))
	}
	for _, m := range link.FindAllStringSubmatch(prose, -1) {
		target := path.Join(path.Dir(file), m[1])
		if english, isChinese := translations[target]; isChinese {
			target = english
		}
		facts.Links = append(facts.Links, target+"#"+m[2])
	}
	prose = link.ReplaceAllString(prose, "]")
	for _, row := range tableRow.FindAllString(prose, -1) {
		facts.Rows = append(facts.Rows, strings.Join(figure.FindAllString(row, -1), " "))
	}
	facts.Code = codeSpan.FindAllString(prose, -1)
	facts.Figures = figure.FindAllString(prose, -1)
	slices.Sort(facts.Code)
	slices.Sort(facts.Figures)
	slices.Sort(facts.Links)
	return facts
}

func TestTranslationsHaveTheSameCommandsAndFigures(t *testing.T) {
	t.Parallel()
	texts := documents(t)
	for file := range texts {
		if path.Dir(file) == "docs/zh" && translations[file] == "" {
			t.Errorf("%s is not compared with any English page", file)
		}
	}
	for chinese, english := range translations {
		if diff := cmp.Diff(factsOf(english, texts[english]), factsOf(chinese, texts[chinese])); diff != "" {
			t.Errorf("%s differs from %s (-English +Chinese):\n%s", chinese, english, diff)
		}
	}
}
