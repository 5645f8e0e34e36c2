package workload

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
)

// lineError is a mistake in a line of the file.
type lineError struct {
	line int
	text string
}

func (e lineError) Error() string { return fmt.Sprintf("line %d: %s", e.line, e.text) }

func errorAt(node *yaml.Node, format string, args ...any) error {
	return lineError{node.Line, fmt.Sprintf(format, args...)}
}

// field takes the value of one key. Its error says which form would work.
type field func(value *yaml.Node) error

// fields are the keys of a mapping.
type fields map[string]field

// read passes each value of a mapping to its field, and returns the keys that the mapping has.
func (f fields) read(node *yaml.Node, what string) (given map[string]*yaml.Node, _ error) {
	node = resolved(node)
	if node.Kind != yaml.MappingNode {
		return nil, errorAt(node, "expected %s, with lines of the form KEY: VALUE", what)
	}
	given = map[string]*yaml.Node{}
	for pair := range slices.Chunk(node.Content, 2) {
		key, value := pair[0], resolved(pair[1])
		switch {
		case f[key.Value] == nil:
			return nil, errorAt(key, "bench does not support the key %.80q in %s; expected one of %s", key.Value, what,
				strings.Join(slices.Sorted(maps.Keys(f)), ", "))
		case given[key.Value] != nil:
			return nil, errorAt(key, "%s is also in line %d; give each key once", key.Value, given[key.Value].Line)
		}
		given[key.Value] = key
		err := f[key.Value](value)
		if _, hasLine := errors.AsType[lineError](err); err != nil && !hasLine {
			err = errorAt(key, "%s: %v", key.Value, err)
		}
		if err != nil {
			return nil, err
		}
	}
	return given, nil
}

func resolved(node *yaml.Node) *yaml.Node {
	if node.Alias != nil {
		return node.Alias
	}
	return node
}

// scalar returns a field for a single value that isValid accepts.
func scalar[T any](into *T, form string, isValid func(T) bool) field {
	return func(value *yaml.Node) error {
		if value.Kind != yaml.ScalarNode || value.ShortTag() == "!!null" {
			return fmt.Errorf("expected %s", form)
		}
		if value.Decode(into) != nil || !isValid(*into) {
			return fmt.Errorf("expected %s, not %.80q", form, value.Value)
		}
		return nil
	}
}

func integer(into *int, low, high int) field {
	var number float64 // an int would take 1.5 for 1
	isValid := func(n float64) bool {
		*into = int(n)
		return n >= float64(low) && n <= float64(high) && float64(*into) == n
	}
	return scalar(&number, fmt.Sprintf("a whole number from %d to %d", low, high), isValid)
}

func number(into *float64, low, high float64) field {
	return scalar(into, fmt.Sprintf("a number from %g to %.0f", low, high), func(n float64) bool { return n >= low && n <= high })
}

func duration(into *time.Duration, low, high time.Duration) field {
	var text string
	return scalar(&text, fmt.Sprintf("a time with its unit, such as 500ms or 30s, from %v to %v", low, high), func(text string) bool {
		var err error
		*into, err = time.ParseDuration(text)
		return err == nil && *into >= low && *into <= high
	})
}

func boolean(into *bool) field { return scalar(into, "true or false", func(bool) bool { return true }) }

// text returns a field for a line of text. Control characters would reach the terminal.
func text(into *string) field {
	return scalar(into, "one line of text", func(s string) bool {
		return !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || (r >= 0x7f && r < 0xa0) })
	})
}

func oneOf[T ~string](into *T, values ...T) field {
	var names []string
	for _, v := range values {
		names = append(names, string(v))
	}
	return scalar(into, "one of "+strings.Join(names, ", "), func(v T) bool { return slices.Contains(values, v) })
}

// list returns a field that passes each element of a list to element.
func list(lengthMax int, form string, element field) field {
	return func(value *yaml.Node) error {
		if value.Kind != yaml.SequenceNode || len(value.Content) == 0 || len(value.Content) > lengthMax {
			return fmt.Errorf(`expected a list of 1 to %d %s, each after "- "`, lengthMax, form)
		}
		for _, node := range value.Content {
			if err := element(resolved(node)); err != nil {
				return err
			}
		}
		return nil
	}
}
