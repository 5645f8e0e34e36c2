package lint

import (
	"fmt"
	"io/fs"
	"iter"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"unicode/utf8"

	"github.com/klauspost/cpuid/v2"
)

const (
	root = "../.."

	fileLinesMax    = 700
	codeWidthMax    = 140
	commentWidthMax = 100
)

type line struct {
	file   string // relative to root
	number int
	text   string
}

func (l line) String() string { return fmt.Sprintf("%s:%d", l.file, l.number) }

// sourceFile is a file of the repository, which is read when a test first asks for its lines.
type sourceFile struct {
	extension string
	lines     func() ([]line, error)
}

// sourceFiles lists the repository's own files once, because most tests read the same files.
var sourceFiles = sync.OnceValues(func() (files []sourceFile, err error) {
	err = fs.WalkDir(os.DirFS(root), ".", func(file string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && listed(".git node_modules venv target bin peregrine-data results uplot", d.Name()):
			return fs.SkipDir
		case !d.IsDir():
			read := func() ([]line, error) { return readLines(file) }
			files = append(files, sourceFile{path.Ext(file), sync.OnceValues(read)})
		}
		return nil
	})
	return files, err
})

func readLines(file string) (lines []line, err error) {
	content, err := os.ReadFile(path.Join(root, file))
	for i, text := range strings.Split(strings.TrimSuffix(string(content), "\n"), "\n") {
		lines = append(lines, line{file, i + 1, text})
	}
	return lines, err
}

// sources returns the lines of the repository's own files with the given extensions.
func sources(t *testing.T, extensions ...string) []line {
	t.Helper()
	files, err := sourceFiles()
	if err != nil {
		t.Fatal(err)
	}
	var parts [][]line
	for _, file := range files {
		if !slices.Contains(extensions, file.extension) {
			continue
		}
		lines, err := file.lines()
		if err != nil {
			t.Fatal(err)
		}
		parts = append(parts, lines)
	}
	if len(parts) == 0 {
		t.Fatalf("found no file with one of the extensions %q", extensions)
	}
	return slices.Concat(parts...)
}

// containsAny reports whether text has one of the parts. A regular expression that does not begin
// with a fixed text takes seconds for all lines of the repository, so the tests ask this first.
func containsAny(text string, parts ...string) bool {
	return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(text, part) })
}

func TestFileSizeAndLineWidth(t *testing.T) {
	t.Parallel()
	for _, l := range sources(t, ".go") {
		if l.number == fileLinesMax+1 {
			t.Errorf("%s has more than %d lines", l.file, fileLinesMax)
		}
		limit := codeWidthMax
		if strings.HasPrefix(strings.TrimLeft(l.text, "\t"), "// ") {
			limit = commentWidthMax
		} else if strings.Contains(l.text, " `key:\"") || strings.Contains(l.text, " `metric:\"") {
			continue // a struct tag cannot be wrapped, and its description must not be squeezed
		}
		if width := utf8.RuneCountInString(l.text) + 3*strings.Count(l.text, "\t"); width > limit {
			t.Errorf("%s: %d columns, limit %d", l, width, limit)
		}
	}
}

// preferred maps words that this project avoids to their replacements.
var preferred = map[string]string{
	"anew": "again, rebuild", "doomed": "pending deletion", "doubted": "suspect", "folder": "directory", "hush": "close",
	"keeper": "checkpointer", "mend": "repair", "mended": "repaired", "nobody": "the name of the actor", "poke": "wake",
	"refusal": "rejection", "rouse": "wake", "somebody": "the name of the actor", "timekeeper": "scheduler",
	"toucher": "prefaulter", "whoever": "the name of the actor",
	"the original": "Apache RocketMQ", "front of": "before", "stepped over": "skipped", "steps over": "skips",
}

// words yields the matches of [A-Z]?[a-z]+, so it also splits identifiers. It is much faster than
// that regular expression.
func words(text string) iter.Seq[string] {
	isLower := func(i int) bool { return i < len(text) && 'a' <= text[i] && text[i] <= 'z' }
	return func(yield func(string) bool) {
		for end := 0; end < len(text); end++ {
			if !isLower(end) {
				continue
			}
			start := end
			if start > 0 && 'A' <= text[start-1] && text[start-1] <= 'Z' {
				start--
			}
			for isLower(end) {
				end++
			}
			if !yield(text[start:end]) {
				return
			}
		}
	}
}

func TestWordsAreSplitLikeIdentifiers(t *testing.T) {
	got := slices.Collect(words("a readHTTPBody(x2y) // Größe OK end"))
	want := []string{"a", "read", "Body", "x", "y", "Gr", "e", "end"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestVocabulary(t *testing.T) {
	t.Parallel()
	markers := regexp.MustCompile(`\b(TO` + `DO|FIX` + `ME|XXX|HA` + `CK)\b|\b[Cc]ases? [A-Z]\d+\b|\.\./shared`)
	caseNumber := regexp.MustCompile(`\([A-OQ-Z]\d\d[,)]`)
	for _, l := range sources(t, ".go", ".md", ".java", ".js", ".py", ".sh", ".html") {
		if strings.HasPrefix(l.file, "internal/lint/") || strings.Contains(l.text, "// on-disk text") ||
			strings.Contains(l.text, `json:"Folder"`) { // a field of dump --json
			continue
		}
		previous := ""
		for word := range words(l.text) {
			word = strings.ToLower(word)
			if use := preferred[strings.TrimSuffix(word, "s")] + preferred[previous+" "+word]; use != "" {
				t.Errorf("%s: %q: use %s", l, word, use)
			}
			previous = word
		}
		marker := caseNumber.FindString(l.text)
		if marker == "" && containsAny(l.text, "TO"+"DO", "FIX"+"ME", "XXX", "HA"+"CK", "ase ", "ases ", "/shared") {
			marker = markers.FindString(l.text)
		}
		if marker != "" {
			t.Errorf("%s: %q: state the fact or file an issue", l, marker)
		}
	}
}

func TestPaddingCoversACacheLine(t *testing.T) {
	t.Parallel()
	pad := regexp.MustCompile(`(?i)cacheLinePad\s*(?:= (\d+)|\[(\d+)\]byte)$`)
	found := 0
	for _, l := range sources(t, ".go") {
		if !strings.Contains(strings.ToLower(l.text), "cachelinepad") {
			continue
		}
		if m := pad.FindStringSubmatch(l.text); m != nil {
			found++
			if n, err := strconv.Atoi(m[1] + m[2]); err != nil || n < cpuid.CPU.CacheLine {
				t.Errorf("%s: pads %s bytes, a cache line has %d", l, m[1]+m[2], cpuid.CPU.CacheLine)
			}
		}
	}
	if found < 3 {
		t.Errorf("found only %d padding constants", found)
	}
}

// Output that bypasses the rate-limited logger could block a request or fill the disk.
func TestAllOutputIsRateLimited(t *testing.T) {
	t.Parallel()
	writes := regexp.MustCompile(`slog\.(New(Text|JSON)Handler|Default|SetDefault|Info|Warn|Error|Debug)\(|os\.Std(err|out)\b|` +
		`\blog\.(Print|Fatal|Panic|SetOutput)`)
	for _, l := range sources(t, ".go") {
		if !containsAny(l.text, "log.", "os.Std") {
			continue
		}
		tree, _ := locate(path.Dir(l.file))
		isTest := strings.HasSuffix(l.file, "_test.go") || path.Dir(l.file) == "broker/internal/harness"
		if !isTest && !listed(". perf bench interop internal/testutil", tree) && writes.MatchString(l.text) {
			t.Errorf("%s bypasses the logger: %s", l, strings.TrimSpace(l.text))
		}
	}
}

// A key must be read by some code outside its declaration, or be marked as pending or unsupported.
func TestEveryConfigurationKeyHasAnEffect(t *testing.T) {
	t.Parallel()
	declaration, selector := regexp.MustCompile("^\t(\\w+) +\\w+ +`key:"), regexp.MustCompile(`\.([A-Z]\w+)`)
	exempt := regexp.MustCompile(` (pending|only):"|doc:"no effect`)
	fields, used := map[string]line{}, map[string]bool{}
	for _, l := range sources(t, ".go") {
		if m := declaration.FindStringSubmatch(l.text); m != nil && !exempt.MatchString(l.text) {
			fields[m[1]] = l
		} else if code, _, _ := strings.Cut(l.text, "//"); !strings.HasSuffix(l.file, "_test.go") {
			for _, m := range selector.FindAllStringSubmatch(code, -1) {
				used[m[1]] = true
			}
		}
	}
	if len(fields) < 50 {
		t.Fatalf("found only %d keys", len(fields))
	}
	for field, l := range fields {
		if !used[field] {
			t.Errorf("%s: no code reads %s", l, field)
		}
	}
}

// A step of the system clock must not close connections, prolong waits or end leases.
func TestTimeoutsIgnoreTheSystemClock(t *testing.T) {
	t.Parallel()
	timeouts := regexp.MustCompile(`^netio/|^broker/front/frontend/|^broker/front/remoting/pull\.go`)
	leases := regexp.MustCompile(`(?i)(locks|clients)\.(Lock|Held|Scan)\(|LastSeen:`)
	systemClock := regexp.MustCompile(`\.Unix(Milli|Nano)?\(\)|\bnow\(\)|\bs\.Now\(\)`)
	for _, l := range sources(t, ".go") {
		if !strings.HasPrefix(l.file, "netio/") && !strings.HasPrefix(l.file, "broker/") || strings.HasSuffix(l.file, "_test.go") {
			continue
		}
		if systemClock.MatchString(l.text) && (timeouts.MatchString(l.file) || leases.MatchString(l.text)) {
			t.Errorf("%s: use a monotonic clock, such as message.SteadyNow", l)
		}
	}
}
