package commands

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"peregrine/internal/textfile"
)

// definitionsBytesMax bounds the file of apply. That is enough for about 100,000 topics.
const definitionsBytesMax = 8 << 20

// definitions is the file that apply reads and cluster export writes; see
// docs/reference/definitions.md. A nil map is a section that the file lacks.
//
// A default is always the zero value, and every other value has one spelling. So two definitions
// mean the same exactly if they are printed the same.
type definitions struct {
	Topics map[string]topicDefinition `yaml:"topics,omitempty"`
	Groups map[string]groupDefinition `yaml:"groups,omitempty"`
	Users  map[string]userDefinition  `yaml:"users,omitempty"`
	Quotas map[string]quotaDefinition `yaml:"quotas,omitempty"`
}

// parseDefinitions checks all that can be checked without a cluster. An error names its line.
func parseDefinitions(text []byte) (d definitions, _ error) {
	if len(text) > definitionsBytesMax {
		return d, fmt.Errorf("the YAML file has more than %d MiB; split it", definitionsBytesMax>>20)
	}
	if err := textfile.UnmarshalYAML(text, &d, false); err != nil {
		return d, fmt.Errorf("%w; see docs/reference/definitions.md", err)
	}
	var root yaml.Node
	if yaml.Unmarshal(text, &root) != nil || len(root.Content) == 0 {
		return d, errors.New("the YAML file is empty; expected topics, groups, users or quotas")
	}
	top := root.Content[0]
	return d, cmp.Or(checkScalars(top),
		normalizeSection(top, "topics", d.Topics, (*topicDefinition).normalize),
		normalizeSection(top, "groups", d.Groups, (*groupDefinition).normalize),
		normalizeSection(top, "users", d.Users, (*userDefinition).normalize),
		normalizeSection(top, "quotas", d.Quotas, (*quotaDefinition).normalize))
}

// checkScalars rejects what the decoder would silently round or drop.
func checkScalars(node *yaml.Node) error {
	for i, child := range node.Content {
		isKey := node.Kind == yaml.MappingNode && i%2 == 0
		switch tag := child.ShortTag(); {
		case isKey && tag == "!!null":
			return fmt.Errorf("line %d: put the name %q in quotes", child.Line, child.Value)
		case !isKey && tag == "!!float":
			return fmt.Errorf("line %d: %s is no whole number; if it is text, put it in quotes", child.Line, child.Value)
		}
		if err := checkScalars(child); err != nil {
			return err
		}
	}
	return nil
}

func normalizeSection[D any](top *yaml.Node, section string, entries map[string]D, normalize func(*D, string) error) error {
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		d := entries[name]
		if err := normalize(&d, name); err != nil {
			return fmt.Errorf("line %d: %s: %w", lineOf(top, section, name), name, err)
		}
		entries[name] = d
	}
	return nil
}

// lineOf follows keys through nested mappings, and returns the line of the last one that it finds.
func lineOf(node *yaml.Node, keys ...string) int {
	line := node.Line
	for _, key := range keys {
		for i := 0; i+1 < len(node.Content); i += 2 {
			if node.Content[i].Value == key {
				line = node.Content[i].Line
				node = node.Content[i+1]
				break
			}
		}
	}
	return line
}

// difference returns "-field=value" for what only from has, and "+field=value" for what only to
// has.
func difference[D any](from, to D) (list []string) {
	before, after := fieldsOf(from), fieldsOf(to)
	for _, field := range slices.Sorted(maps.Keys(before)) {
		if !after[field] {
			list = append(list, "-"+field)
		}
	}
	for _, field := range slices.Sorted(maps.Keys(after)) {
		if !before[field] {
			list = append(list, "+"+field)
		}
	}
	return list
}

// fieldsOf returns each value of a definition as "path=value". An element of a list is one value.
func fieldsOf(definition any) map[string]bool {
	fields := map[string]bool{}
	var visit func(path string, node *yaml.Node)
	visit = func(path string, node *yaml.Node) {
		switch node.Kind {
		case yaml.MappingNode:
			for pair := range slices.Chunk(node.Content, 2) {
				visit(path+"."+pair[0].Value, pair[1])
			}
		case yaml.SequenceNode:
			for _, element := range node.Content {
				element.Style = yaml.FlowStyle
				text, _ := yaml.Marshal(element)
				fields[path[1:]+"="+strings.TrimSpace(string(text))] = true
			}
		default:
			fields[path[1:]+"="+node.Value] = true
		}
	}
	var root yaml.Node
	_ = root.Encode(definition) // our types cannot fail
	visit("", &root)
	return fields
}

// unlessDefault returns the zero value in place of a default.
func unlessDefault[T comparable](value, standard T) (zero T) {
	if value == standard {
		return zero
	}
	return value
}

// nilIfDefault is unlessDefault for a field whose zero value has a meaning of its own.
func nilIfDefault[T comparable](value, standard T) *T {
	if value == standard {
		return nil
	}
	return &value
}
