package config

import (
	"fmt"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// Auto is the value of a number whose default is "auto" and that was not set. It is printed as that
// word, so that a printed configuration means the same when it is read back. Apache RocketMQ then
// keeps its default.
const (
	Auto     = 0
	autoText = "auto"
)

// Key describes one key of broker.conf; see the package comment for the fields.
type Key struct {
	Name      string
	Type      string // "text", "number", "yes/no"
	Default   string
	Unit      string
	Min       int64 // bounds of a number
	Max       int64
	Clamped   bool     // out-of-range numbers are clamped
	Values    []string // valid strings; nil for any
	Only      []string // supported values; nil for all
	Why       string   // why other values are unsupported
	Pending   string   // the unimplemented feature, if any
	Guard     bool     // a misspelled key is an error
	Traits    []Trait
	Reload    bool
	Important bool
	Doc       string

	index []int // of the field in Config
}

// unsupportedReasons has the explanation for each why tag.
var unsupportedReasons = map[string]string{
	"acting":      "a slave cannot act as master; use enableControllerMode for failover",
	"duplication": "external replication is not supported",
}

// Keys returns all keys that have a field, in the order of the fields. The caller owns the returned
// slice, but must not change the slices within a Key.
func Keys() []Key { return slices.Clone(parsedKeys()) }

// parsedKeys parses the tags only once, because that takes most of the time of loading a
// configuration.
var parsedKeys = sync.OnceValue(func() (keys []Key) {
	for _, f := range reflect.VisibleFields(reflect.TypeFor[Config]()) {
		if name, ok := f.Tag.Lookup("key"); ok {
			keys = append(keys, keyOf(name, f))
		}
	}
	return keys
})

// keyOf parses a field's tags, which TestTagsAreValid validates.
func keyOf(name string, f reflect.StructField) Key {
	k := Key{
		Name: name, Default: f.Tag.Get("default"), Unit: f.Tag.Get("unit"), Why: unsupportedReasons[f.Tag.Get("why")],
		Pending: f.Tag.Get("pending"), Reload: f.Tag.Get("reload") == "yes", Important: f.Tag.Get("important") == "yes",
		Guard: f.Tag.Get("guard") == "yes", Doc: f.Tag.Get("doc"), index: f.Index,
	}
	if values, ok := f.Tag.Lookup("values"); ok {
		k.Values = strings.Split(values, "|")
	}
	for trait := range strings.FieldsFuncSeq(f.Tag.Get("traits"), func(r rune) bool { return r == '|' }) {
		k.Traits = append(k.Traits, Trait(trait))
	}
	if only, ok := f.Tag.Lookup("only"); ok {
		k.Only = strings.Split(only, "|")
	}
	switch f.Type.Kind() {
	case reflect.Bool:
		k.Type = "yes/no"
	case reflect.Int, reflect.Int64:
		k.Type = "number"
		limits, ok := f.Tag.Lookup("range")
		if !ok {
			limits, k.Clamped = f.Tag.Lookup("clamp")
		}
		k.Min, k.Max = parseLimits(limits, f.Type.Kind())
	default:
		k.Type = "text"
	}
	return k
}

func parseLimits(text string, kind reflect.Kind) (least, most int64) {
	low, high, _ := strings.Cut(text, "..")
	least, _ = strconv.ParseInt(low, 10, 64)
	most = math.MaxInt64
	if kind == reflect.Int {
		most = math.MaxInt32 // Java's int, on every platform
	}
	if high != "" {
		most, _ = strconv.ParseInt(high, 10, 64)
	}
	return least, most
}

// Expect describes the valid values.
func (k Key) Expect() string {
	switch {
	case k.Type == "yes/no":
		return "true or false"
	case k.Type == "number":
		text := fmt.Sprintf("an integer from %d to %d", k.Min, k.Max)
		if k.Max == math.MaxInt64 {
			text = fmt.Sprintf("an integer, at least %d", k.Min)
		}
		if k.Unit != "" {
			text += " (" + k.Unit + ")"
		}
		return text
	case k.Values != nil:
		return "one of " + strings.Join(k.Values, ", ")
	}
	return "a string"
}

// isSwitch reports whether the key takes true and false, and perhaps also auto.
func (k Key) isSwitch() bool { return k.Type == "yes/no" || slices.Contains(k.Values, "true") }

// parse converts a trimmed value. warning is non-empty if the value was reinterpreted.
func (k Key) parse(text string) (value any, warning string, err error) {
	switch word := switchValue(text); {
	case k.Type == "yes/no" && (word == "true" || word == "false"):
		return word == "true", "", nil
	case k.Type == "yes/no":
		return nil, "", fmt.Errorf("expected %s", k.Expect())
	case k.isSwitch():
		text = word
	case k.Type == "number":
		if text == autoText && k.Default == autoText {
			return int64(Auto), "", nil
		}
		n, err := strconv.ParseInt(text, 10, 64)
		clamped := min(max(n, k.Min), k.Max)
		if err != nil || (clamped != n && !k.Clamped) {
			return nil, "", fmt.Errorf("expected %s", k.Expect())
		}
		if clamped != n {
			return clamped, k.clampWarning(clamped), nil
		}
		return n, "", nil
	}
	if k.Values != nil && !slices.Contains(k.Values, text) {
		return nil, "", fmt.Errorf("expected %s", k.Expect())
	}
	return text, "", nil
}

// set stores a value returned by parse.
func (k Key) set(c *Config, value any) {
	field := reflect.ValueOf(c).Elem().FieldByIndex(k.index)
	switch v := value.(type) {
	case bool:
		field.SetBool(v)
	case int64:
		field.SetInt(v)
	case string:
		field.SetString(v)
	}
}

// setDefault stores a value that is written in this program, and must therefore be valid.
func (k Key) setDefault(c *Config, text string) {
	value, _, err := k.parse(text)
	if err != nil {
		panic("BUG: default of " + k.Name + ": " + err.Error())
	}
	k.set(c, value)
}

// copyTo sets the key in c to its value in from.
func (k Key) copyTo(c, from *Config) {
	reflect.ValueOf(c).Elem().FieldByIndex(k.index).Set(reflect.ValueOf(from).Elem().FieldByIndex(k.index))
}

// Get returns the value of the key in c as it would be written into broker.conf. A secret is
// replaced by a placeholder; see Redact.
func (k Key) Get(c *Config) string {
	field := reflect.ValueOf(c).Elem().FieldByIndex(k.index)
	if k.Default == autoText && field.IsZero() {
		return autoText
	}
	return Redact(k.Name, fmt.Sprint(field.Interface()))
}
