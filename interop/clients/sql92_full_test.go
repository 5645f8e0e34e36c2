//go:build full

package clients

import (
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// sqlMessages returns encoded properties. Property a takes each value once; b and c are often
// equal to it or missing.
func sqlMessages(r *rand.Rand) (messages []string) {
	values := []string{"", "0", "1", "2", "-1", "+1", "007", "-0", "1.5", "-0.0", "1.", ".5", "1e3", "1e", "1e999", " 1 ",
		"1d", "2.5F", "1L", "2147483647", "2147483648", "-2147483648",
		"-9223372036854775808", "9223372036854775807", "9223372036854775808", "9007199254740993",
		"NaN", "-Infinity", "inf", "0x1.8p0", "0x10", "1_0", "１２", "-", "true", "TRUE", "false", "x", "xy", "it's", "中文"}
	for _, a := range values {
		pick := func() string { return []string{a, "", "1", "2", "x", values[r.IntN(len(values))]}[r.IntN(6)] }
		messages = append(messages, "a\x01"+a+"\x02b\x01"+pick()+"\x02c\x01"+pick())
	}
	return append(messages, "", "a\x011\x02a\x012\x02A\x01x\x02$_1\x011\x02")
}

// sqlGenerator writes expressions that are mostly valid.
type sqlGenerator struct{ *rand.Rand }

func (g sqlGenerator) pick(choices string) string {
	list := strings.Split(choices, "|")
	return list[g.IntN(len(list))]
}

func (g sqlGenerator) text() string { return g.pick("'x'|'y'|'xy'|''|'1'|'1.5'|'true'|'it''s'|'中'") }

func (g sqlGenerator) operand(depth int) string {
	switch n := g.IntN(20); {
	case n < 9:
		return g.pick("a|a|a|b|b|c|A|$_1")
	case n < 14:
		return g.pick("0|1|2|7|12|1L|1.5|.5|1.|1e3|2147483647|2147483648|9007199254740992.0|9223372036854775807")
	case n < 15:
		return g.text()
	case n < 16:
		return g.pick("TRUE|false|TRUE|false|Null")
	case n < 18 || depth == 0:
		return g.pick("-|-|-|+|NOT ") + g.operand(depth)
	}
	return g.pick("||-|NOT ") + "(" + g.condition(depth-1) + ")"
}

func (g sqlGenerator) condition(depth int) string {
	if depth > 0 && g.IntN(2) == 0 {
		return fmt.Sprintf(g.pick("%s AND %s|%s or %s|NOT (%s and %s)|not (%s OR %s)"), g.condition(depth-1), g.condition(depth-1))
	}
	s := g.pick("a|b")
	if g.IntN(2) == 0 {
		s = g.operand(depth)
	}
	for range []int{0, 1, 1, 1, 1, 1, 1, 1, 1, 2}[g.IntN(10)] {
		switch not := g.pick(" | NOT "); g.IntN(9) {
		case 0, 1, 2:
			s += g.pick(" = |<>") + g.operand(depth)
		case 3, 4:
			s += g.pick(" < |<=|>| >= ") + g.operand(depth)
		case 5:
			s += not + "BETWEEN " + g.operand(depth) + " AND " + g.operand(depth)
		case 6:
			s += not + "in (" + g.text() + ", " + g.text() + ")"
		case 7:
			s += not + g.pick("CONTAINS |startsWith |ENDSWITH ") + g.text()
		default:
			s += " IS" + not + "NULL"
		}
	}
	return s
}

// mutate inserts or deletes a little text.
func (g sqlGenerator) mutate(s string) string {
	runes := []rune(s)
	at := g.IntN(len(runes))
	if g.IntN(3) == 0 {
		return string(runes[:at]) + string(runes[at+1:])
	}
	return string(runes[:at]) + g.pick("(|)|'|,|.|0|e|L|--|-- x\n|/* * */|/*|\t|\f| NOT | IS |!|\"|é| ") + string(runes[at:])
}

func sqlExpressions(g sqlGenerator) []string {
	texts := []string{"", "*", "a", "TRUE", "NULL", "1", "a LIKE 'x'", "a = 1)", "a = 1;", "a != 1", "a == 1", "a = 1 b &",
		"a NOT b", "a = 0L",
		"a = 007", "a = 00.5", "a = 0x10", "a > 0.0", "a > 1e-999", "a > 4.9e-324", "a < 1e999", "a = 1e", "a = 1AND b = 1", "a = --1",
		"a = 1 -- x", "a = 1 -- x\r", "a /**/ = /***/ 1", "a = 1 /*/", "a = -2147483648", "a > -9223372036854775808", "a = 'x''", "a IN ()",
		"a IN ('1','2','x','xy','0','true')", "a IN (1)", "(a) IN ('x')", "+a IN ('x')", "NOT a = 1", "TRUE = a", "TRUE = 1", "1 = TRUE",
		"a BETWEEN 2 AND 1", "a NOT BETWEEN 2 AND 1", "a BETWEEN -1 AND -2", "a BETWEEN 1.5 AND 1", "a = b", "a < b", "a >= b", "a >= a"}
	texts = append(texts, "a IN ('x' /* '1' */ , -- '2'\n 'it''s')", "a IN ('x',)", "a = 'x', 'y'")
	for _, number := range []string{"0", "1", "12", "-1", "-0", "1.5", "1.", "2147483648", "-2147483648", "9007199254740992.0", "1e308"} {
		texts = append(texts, "a = "+number, "a > "+number, number+" >= a")
	}
	for len(texts) < 1500 {
		text := g.condition(g.IntN(3))
		if g.IntN(6) == 0 {
			text = g.mutate(text)
		}
		if len(text) < 80 && !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return texts
}

// The table that package sql92 is tested with holds the results of Apache's filter. UPDATE_GOLDEN=1
// rewrites it.
func TestSQL92Table(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "sql92", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	r, dir := rand.New(rand.NewPCG(92, 92)), t.TempDir()
	messages, expressions := sqlMessages(r), sqlExpressions(sqlGenerator{r})
	for name, texts := range map[string][]string{"messages": messages, "expressions": expressions} {
		var lines []byte
		for _, text := range texts {
			lines = append(base64.StdEncoding.AppendEncode(lines, []byte(text)), '\n')
		}
		if err := os.WriteFile(filepath.Join(dir, name), lines, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	program := filepath.Join(interop.Tools.Root, "java", "FilterTable.java")
	if err := interop.RunProgram(dir, "java", "-cp", classPath, program, "messages", "expressions", "results"); err != nil {
		t.Fatal(err)
	}
	results, err := os.ReadFile(filepath.Join(dir, "results"))
	if err != nil {
		t.Fatal(err)
	}
	var table strings.Builder
	for _, m := range messages {
		fmt.Fprintf(&table, "message %q\n", m)
	}
	for i, row := range strings.Fields(string(results)) {
		fmt.Fprintf(&table, "%s %q\n", row, expressions[i])
	}
	testutil.Golden(t, "../../broker/filter/sql92/testdata/apache.txt", table.String())
}
