package config

import (
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode"

	"peregrine/internal/testutil"
)

func TestTagsAreValid(t *testing.T) {
	known := []string{"key", "default", "unit", "range", "clamp", "values", "only", "why", "pending", "guard",
		"traits", "reload", "important", "doc"}
	tagNames := regexp.MustCompile(`(\w+):"`)
	seen := map[string]bool{}
	for _, k := range Keys() {
		f := reflect.TypeFor[Config]().FieldByIndex(k.index)
		if seen[k.Name] || seen[f.Name] {
			t.Errorf("duplicate key %s", k.Name)
		}
		seen[k.Name], seen[f.Name] = true, true
		own := strings.ReplaceAll(strings.TrimPrefix(k.Name, "peregrine."), ".", "")
		if want := string(unicode.ToUpper(rune(own[0]))) + own[1:]; f.Name != want && !strings.EqualFold(f.Name, want) {
			t.Errorf("%s is in the field %s", k.Name, f.Name)
		}
		for _, tag := range tagNames.FindAllStringSubmatch(string(f.Tag), -1) {
			if !slices.Contains(known, tag[1]) {
				t.Errorf("%s: unknown tag %s", k.Name, tag[1])
			}
		}
		if _, warning, err := k.parse(k.Default); err != nil || warning != "" {
			t.Errorf("%s: default %q: %v %s", k.Name, k.Default, err, warning)
		}
		for _, only := range k.Only {
			if _, _, err := k.parse(only); err != nil {
				t.Errorf("%s: only %q: %v", k.Name, only, err)
			}
		}
		if (k.Only != nil) != (k.Why != "") {
			t.Errorf("%s: the only and why tags must be used together", k.Name)
		}
		if k.Doc == "" || strings.HasSuffix(k.Doc, ".") {
			t.Errorf("%s: doc %q", k.Name, k.Doc)
		}
		for _, trait := range k.Traits {
			known := []Trait{DataKey, LayoutKey, NameKey, NetworkKey, TuningKey, NamesrvKey, ProxyKey, ProducerKey, ReplicaKey, MessageKey}
			if !slices.Contains(known, trait) || (trait == TuningKey && k.Guard) {
				t.Errorf("%s: trait %q", k.Name, trait)
			}
		}
		_, ranged := f.Tag.Lookup("range")
		_, clamped := f.Tag.Lookup("clamp")
		if number := k.Type == "number"; number != (ranged != clamped) || number && k.Min >= k.Max {
			t.Errorf("%s: range of a %s", k.Name, k.Type)
		}
	}
	for _, k := range knownKeys() {
		if seen[k.name] {
			t.Errorf("ignored key %s is a duplicate or has a field", k.name)
		}
		seen[k.name] = true
		if k.reason == "" {
			t.Errorf("%s without a reason", k.name)
		}
	}
	for _, a := range aliases {
		if seen[a.from] || !seen[a.to] {
			t.Errorf("alias %s of %s", a.from, a.to)
		}
	}
	if len(seen) < 500 {
		t.Error("only", len(seen), "keys")
	}
}

func TestEditDistance(t *testing.T) {
	for _, c := range []struct {
		a, b string
		want int
	}{{"", "", 0}, {"abc", "abc", 0}, {"abc", "abd", 1}, {"abc", "ab", 1}, {"ab", "abc", 1}, {"listnport", "listenport", 1},
		{"abc", "xyz", 3},
		{"a", "abcdef", 3}, {strings.Repeat("x", 5000), "x", 3}} {
		if got := editDistance(c.a, c.b, 3); got != c.want {
			t.Errorf("%.20q %q: %d, want %d", c.a, c.b, got, c.want)
		}
	}
}

func TestReferenceListsEveryKey(t *testing.T) {
	testutil.Golden(t, "../../docs/reference/configuration.md", "# Configuration keys\n\n"+
		"Generated from `internal/config` by `make generate`. See [operations](server.md#how-settings-are-read) for how to set them.\n\n"+
		Table()+"\n## Ignored keys that clients can notice\n\n"+
		"The start warns of each of these keys of Apache RocketMQ, unless it has the value shown.\n\n"+DifferenceTable())
}

func TestTableHasARowForEachKey(t *testing.T) {
	rows := strings.Split(strings.TrimSuffix(Table(), "\n"), "\n")
	if len(rows) != 2+len(Keys()) {
		t.Errorf("%d rows", len(rows))
	}
	unescaped := regexp.MustCompile(`[^\\]\|`)
	for _, row := range rows[2:] {
		if n := len(unescaped.FindAllString(row, -1)); n != 5 {
			t.Errorf("%d cells: %s", n, row)
		}
	}
	for _, want := range []string{
		"| `listenPort` | `10911` | 0 to 65535 | yes | broker port;",
		"| `flushIntervalCommitLog` | `500` | 1 to 3600000 (ms) | yes |",
		"| `duplicationEnable` | `false` | only false |",
		"| `flushDiskType` | `SYNC_FLUSH` | ASYNC_FLUSH, SYNC_FLUSH |",
		"| `brokerName` |  | text |",
	} {
		if !strings.Contains(Table(), "\n"+want) {
			t.Errorf("no row %s", want)
		}
	}
}
