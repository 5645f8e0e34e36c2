package lint

import (
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// documents returns the text of each Markdown file.
func documents(t *testing.T) map[string]string {
	lines := map[string][]string{}
	for _, l := range sources(t, ".md") {
		lines[l.file] = append(lines[l.file], l.text)
	}
	texts := map[string]string{}
	for file := range lines {
		texts[file] = strings.Join(lines[file], "\n") + "\n"
	}
	return texts
}

func exists(name string) bool {
	_, err := os.Stat(path.Join(root, name))
	return err == nil
}

// Every document that is mentioned exists, and so does every Go file that a document mentions.
func TestReferencedFilesExist(t *testing.T) {
	t.Parallel()
	anyDocument := regexp.MustCompile(`[\w./-]*\w\.md\b`)
	ownPage := regexp.MustCompile(`\bdocs/[\w/-]+\.md\b`)
	goFile := regexp.MustCompile(`[\w/]+/\w+\.go\b`)
	for _, l := range sources(t, ".go", ".md", ".sh", ".yml", ".yaml", ".js", ".java", ".conf", ".cfg", ".service", "") {
		if !containsAny(l.text, ".md", ".go") {
			continue
		}
		names := ownPage.FindAllString(l.text, -1) // error messages name pages too
		if path.Ext(l.file) == ".md" {
			names = append(anyDocument.FindAllString(l.text, -1), goFile.FindAllString(l.text, -1)...)
		} else if _, comment, ok := strings.Cut(l.text, "// "); ok {
			names = append(names, anyDocument.FindAllString(comment, -1)...)
		}
		for _, name := range names {
			if !exists(name) && !exists(path.Join(path.Dir(l.file), name)) {
				t.Errorf("%s: no such file: %s", l, name)
			}
		}
	}
}

var (
	fenced  = regexp.MustCompile("(?ms)^ *```.*?^ *```$")
	link    = regexp.MustCompile(`\]\(([^):#]*)(?:#([^)]*))?\)`)
	heading = regexp.MustCompile(`(?m)^#+ (.*)$`)
)

// anchors returns the names that GitHub gives to the headings of a document.
func anchors(text string) (names []string) {
	punctuation := regexp.MustCompile(`[^\w -]`)
	for _, m := range heading.FindAllStringSubmatch(fenced.ReplaceAllString(text, ""), -1) {
		name := punctuation.ReplaceAllString(strings.ToLower(m[1]), "")
		names = append(names, strings.ReplaceAll(name, " ", "-"))
	}
	return names
}

func TestNoLinkIsDead(t *testing.T) {
	t.Parallel()
	texts := documents(t)
	for file, text := range texts {
		for _, m := range link.FindAllStringSubmatch(fenced.ReplaceAllString(text, ""), -1) {
			target := file
			if m[1] != "" {
				target = path.Join(path.Dir(file), m[1])
			}
			if !exists(target) {
				t.Errorf("%s: %s leads to no file", file, m[0][1:])
			} else if m[2] != "" && !slices.Contains(anchors(texts[target]), m[2]) {
				t.Errorf("%s: %s leads to no heading", file, m[0][1:])
			}
		}
	}
}

func TestEveryPageIsInTheIndex(t *testing.T) {
	t.Parallel()
	texts := documents(t)
	for file := range texts {
		name, isPage := strings.CutPrefix(file, "docs/")
		if isPage && name != "README.md" && !strings.Contains(texts["docs/README.md"], "]("+name+")") {
			t.Errorf("docs/README.md lacks %s", name)
		}
	}
}

// CONTRIBUTING.md describes the form of a task page.
func TestTaskPagesHaveStepsAndAreTested(t *testing.T) {
	t.Parallel()
	var tests strings.Builder
	for _, l := range sources(t, ".go") {
		if strings.HasPrefix(l.file, "interop/") {
			tests.WriteString(l.text)
		}
	}
	for file, text := range documents(t) {
		if !listed("docs/start docs/migrate docs/use docs/operate docs/runbooks", path.Dir(file)) {
			continue
		}
		if file == "docs/use/differences.md" { // a list, without commands
			continue
		}
		if !strings.Contains(text, "\n1. ") || !strings.Contains(text, "\n## Check that it has worked\n") {
			t.Errorf("%s needs numbered steps, and a section \"Check that it has worked\"", file)
		}
		if !strings.Contains(tests.String(), `"`+strings.TrimPrefix(file, "docs/")+`"`) {
			t.Errorf("no test in interop follows %s", file)
		}
	}
}

// A sentence that is in two pages will be corrected in only one of them.
func TestNoSentenceIsInTwoPages(t *testing.T) {
	t.Parallel()
	const wordsMin = 14 // shorter ones, such as what a task needs, may well be the same
	end := regexp.MustCompile(`[.:]\s|\n\n|\|`)
	seenIn := map[string]string{}
	for file, text := range documents(t) {
		prose := link.ReplaceAllString(fenced.ReplaceAllString(text, ""), "]")
		for _, sentence := range end.Split(prose, -1) {
			words := strings.Fields(sentence)
			sentence = strings.Join(words, " ")
			if other := seenIn[sentence]; len(words) >= wordsMin && other != "" && other != file {
				t.Errorf("%s and %s both say: %s", file, other, sentence)
			}
			seenIn[sentence] = file
		}
	}
}

func TestTableRowsAreWhole(t *testing.T) {
	t.Parallel()
	for _, l := range sources(t, ".md") {
		row := strings.TrimSpace(l.text)
		if strings.HasPrefix(row, "|") && !strings.HasSuffix(row, "|") {
			t.Errorf("%s: a row that is wrapped breaks its table", l)
		}
	}
}
