package sql92

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"testing"
)

// readTable returns the messages and the rows of testdata/apache.txt, which TestSQL92Table in
// interop/clients writes. A row is an expression and Apache's result for each message.
func readTable(t testing.TB) (messages [][]byte, rows [][2]string) {
	data, err := os.ReadFile("testdata/apache.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(data)) {
		head, quoted, _ := strings.Cut(strings.TrimSpace(line), " ")
		text, err := strconv.Unquote(quoted)
		if err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		if head == "message" {
			messages = append(messages, []byte(text))
		} else {
			rows = append(rows, [2]string{text, head})
		}
	}
	return messages, rows
}

func letter(v value) byte {
	if v.is(true) {
		return 'T'
	}
	return "NEF"[v.kind]
}

func TestAgreesWithApache(t *testing.T) {
	messages, rows := readTable(t)
	if len(messages) < 20 || len(rows) < 1000 {
		t.Fatalf("only %d messages and %d expressions", len(messages), len(rows))
	}
	for _, row := range rows {
		text, want := row[0], row[1]
		e, err := Compile(text)
		if cause, ok := errors.AsType[*Error](err); ok && cause.complete > 0 && want != "invalid" {
			e, err = Compile(text[:cause.complete]) // Apache has ignored the rest
		}
		got := []byte("invalid")
		if err == nil {
			got = nil
			for _, m := range messages {
				got = append(got, letter(e.evaluate(m)))
			}
		}
		if string(got) != want {
			t.Errorf("%q: %v\n got %s\nwant %s", text, err, got, want)
		}
	}
}

// repeat joins n copies of term, with # replaced by a counter.
func repeat(term, separator string, n int) string {
	terms := make([]string, n)
	for i := range terms {
		terms[i] = strings.ReplaceAll(term, "#", strconv.Itoa(i))
	}
	return strings.Join(terms, separator)
}

func nest(open, inner, end string, n int) string {
	return strings.Repeat(open, n) + inner + strings.Repeat(end, n)
}

func TestErrorsSayWhatAndWhere(t *testing.T) {
	for text, want := range map[string]string{
		"":                               "unexpected end of the expression at position 1",
		"a > > 1":                        `unexpected ">" at position 5`,
		"a = 1 AND (b = 2":               "unexpected end of the expression at position 17",
		"a = 1 && b = 2":                 `unexpected "&" at position 7`,
		"a LIKE 'x%'":                    `unexpected "LIKE" at position 3`,
		"a = 1 AND b LIKE 'x'":           `unexpected "LIKE" at position 13`,
		"a IN ('x', 1)":                  `unexpected "1" at position 12`,
		"a = 'x":                         "unterminated string at position 5",
		"a = 1 OR b > 'x'":               "<, <=, >, >= and BETWEEN need a number or property at position 14",
		"a = 1 OR b = NULL":              "= with NULL in place of IS [NOT] NULL at position 10",
		"a = 1 OR 2":                     "a number or string in place of a condition at position 10",
		"a BETWEEN 2 AND 1":              "the lower bound of BETWEEN exceeds the upper one at position 11",
		"a > 0.0":                        "a floating-point zero in place of 0 at position 5",
		nest(" ", "a", "", BytesMax):     "more than 65536 bytes at position 65537",
		nest("(", "a", ")", DepthMax+1):  "more than 100 nested parentheses at position 101",
		nest("-", "1", "", TokensMax):    "more than 4096 tokens at position 4097",
		repeat("p#", " OR ", NamesMax+1): "more than 128 property names at position 915",
		repeat("a CONTAINS 'x'", "OR ", SearchesMax+1): "more than 64 CONTAINS operators at position 1091",
	} {
		if _, err := Compile(text); fmt.Sprint(err) != want {
			t.Errorf("%.40q: %v, want %s", text, err, want)
		}
	}
}

// largest are valid expressions at the limits. Apache RocketMQ evaluates the innermost operand of
// the nested BETWEEN 2^100 times.
func largest() map[string]string {
	return map[string]string{
		"terms":    repeat("n=#", " OR ", TokensMax/4),
		"doubles":  repeat("n>#.5", " OR ", TokensMax/4),
		"pairs":    repeat("n<>m", " OR ", TokensMax/4),
		"casts":    repeat("a", " OR ", TokensMax/2),
		"chain":    repeat("a", "<>", TokensMax/2),
		"signs":    nest("-", "1=n", "", TokensMax-3),
		"names":    repeat("p#", "=", NamesMax),
		"list":     "n IN (" + repeat("''", ",", BytesMax/3-3) + ")",
		"searches": repeat("n CONTAINS '"+strings.Repeat("0", 70)+"#1'", " OR ", SearchesMax),
		"depth":    nest("(", "n=1", ")", DepthMax),
		"between":  nest("-(", "n", ") BETWEEN 1 AND 2", DepthMax),
		"short":    "a",
	}
}

var largeProperties = []byte(nest("", "n\x01", "0", 16000) + nest("", "\x02m\x01", "0", 16000))

func TestLargestExpressionsFitTheirEstimate(t *testing.T) {
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	parser()
	for name, text := range largest() {
		kept := make([]*Expression, 2+2000/len(text))
		before := heap()
		for i := range kept {
			var err error
			if kept[i], err = Compile(strings.Clone(text)); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
		if each := (heap() - before) / len(kept); each > MemoryBytes(len(text)) {
			t.Errorf("%s retains %d bytes, estimated %d", name, each, MemoryBytes(len(text)))
		}
		kept[0].Match(largeProperties)
	}
}

func TestMatchDoesNotAllocate(t *testing.T) {
	messages, rows := readTable(t)
	for _, row := range rows[:500] {
		e, err := Compile(row[0])
		if err != nil {
			continue
		}
		if n := testing.AllocsPerRun(2, func() {
			for _, m := range messages {
				if !strings.Contains(string(m[:min(len(m), 30)]), "e999") {
					e.Match(m)
				}
			}
		}); n > 0 {
			t.Errorf("%q: %v allocations", row[0], n)
		}
	}
}

func FuzzExpression(f *testing.F) {
	messages, rows := readTable(f)
	for i := 0; i < len(rows); i += 20 {
		f.Add(rows[i][0], messages[i/20%len(messages)])
	}
	f.Fuzz(func(t *testing.T, text string, properties []byte) {
		e, err := Compile(text)
		if err != nil {
			if cause := err.(*Error); cause.Offset > len(text) || len(cause.Problem) > 4096 {
				t.Fatal(err)
			}
			return
		}
		got := letter(e.evaluate(properties))
		negated, err := Compile("NOT (" + text + ")")
		if err != nil {
			return // a limit was reached
		}
		// Surplus parentheses still come last, so NOT applies to the whole expression.
		if want := "FTNE"[strings.IndexByte("TFNE", got)]; letter(negated.evaluate(properties)) != want {
			t.Errorf("%c, but its negation is not %c", got, want)
		}
	})
}

func BenchmarkExpression(b *testing.B) {
	texts := largest()
	texts["typical"] = "TAGS IN ('A', 'B') AND region = 'eu' AND price BETWEEN 10 AND 100"
	for name, text := range texts {
		e, _ := Compile(text)
		properties := largeProperties
		if name == "typical" {
			properties = []byte("TAGS\x01A\x02KEYS\x01order-1\x02WAIT\x01true\x02region\x01eu\x02price\x0142\x02")
		}
		b.Run("compile/"+name, func(b *testing.B) {
			for b.Loop() {
				_, _ = Compile(text)
			}
		})
		b.Run("match/"+name, func(b *testing.B) {
			for b.Loop() {
				e.Match(properties)
			}
			b.ReportMetric(float64(e.Cost(len(properties))), "cost")
		})
	}
}
