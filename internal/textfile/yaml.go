package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"
)

// UnmarshalYAML stores the only document of a text from Decode in v, which an empty text leaves
// unchanged. An unknown key is an error, because a misspelled key would lose its setting.
//
// An error names the line and the cause, and quotes no value. If the file has secrets, the error
// does not quote an unknown key either, since a typing mistake can turn a secret into a key.
func UnmarshalYAML(text []byte, v any, hasSecrets bool) error {
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	err := decoder.Decode(v)
	for err == nil {
		var next yaml.Node
		// A last line of "---" begins an empty document, in which nothing can be lost.
		if err = decoder.Decode(&next); err == nil && next.Content[0].ShortTag() != "!!null" {
			return fmt.Errorf("line %d: a second YAML document begins; merge it into the first", next.Line)
		}
	}
	if err == io.EOF {
		return nil
	}
	problem := strings.TrimPrefix(err.Error(), "yaml: ")
	if list, ok := errors.AsType[*yaml.TypeError](err); ok {
		problem = list.Errors[0]
	}
	line, _, _ := strings.Cut(problem, ":")
	field, _, isUnknown := strings.Cut(problem, " not found in type ")
	switch {
	case isUnknown && hasSecrets:
		return errors.New(line + ": this key is unknown")
	case isUnknown:
		return errors.New(field + " is unknown")
	case strings.Contains(problem, " cannot unmarshal "):
		return errors.New(line + ": this kind of value does not belong here")
	case strings.HasPrefix(problem, "line "):
		return errors.New(problem)
	}
	// The library names no line for the two problems below, nor for a problem in the first line.
	at := bytes.IndexFunc(text, func(r rune) bool {
		return r == unicode.ReplacementChar || (unicode.IsControl(r) && !unicode.IsSpace(r))
	})
	if anchor, ok := strings.CutPrefix(problem, "unknown anchor '"); ok {
		at = bytes.Index(text, []byte("*"+strings.TrimSuffix(anchor, "' referenced")))
		problem = "a value that begins with * needs quotes"
	} else if at >= 0 {
		problem = "the line is not UTF-8, or has a control character; save the file as UTF-8"
	}
	return fmt.Errorf("line %d: %s", Line(text, max(at, 0)), problem)
}

// Line returns the number of the line that has the byte at an offset, counted from 1.
func Line(text []byte, offset int) int { return 1 + bytes.Count(text[:offset], []byte("\n")) }
