package simulation

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// step is one line of a script: a name and arguments, as in "send topic=A queue=1 size=200".
type step []string

func (s step) name() string   { return s[0] }
func (s step) String() string { return strings.Join(s, " ") }

// text returns an argument, or "" if it is absent.
func (s step) text(key string) string {
	for _, argument := range s[1:] {
		if name, value, _ := strings.Cut(argument, "="); name == key {
			return value
		}
	}
	return ""
}

func (s step) has(key string) bool { return s.text(key) != "" }

func (s step) list(key string) []string {
	return strings.FieldsFunc(s.text(key), func(r rune) bool { return r == ',' })
}

func (s step) number(key string) int {
	return parseArgument(s, key, strconv.Atoi)
}

func (s step) duration(key string) time.Duration {
	return parseArgument(s, key, time.ParseDuration)
}

// parseArgument returns the zero value for an absent argument.
func parseArgument[T any](s step, key string, parse func(string) (T, error)) (value T) {
	if !s.has(key) {
		return value
	}
	value, err := parse(s.text(key))
	if err != nil {
		panic(fmt.Sprintf("step %q: %v", s, err))
	}
	return value
}

// script is the input of a run. Its first step is "broker" or "cluster", and has the
// configuration. Any other step can be left out: one that does not apply, such as a send to a
// missing topic, does nothing.
type script []step

// parseScript ignores empty lines and those that begin with #.
func parseScript(text string) (steps script) {
	for line := range strings.Lines(text) {
		if words := strings.Fields(line); len(words) > 0 && words[0][0] != '#' {
			steps = append(steps, words)
		}
	}
	return steps
}

func (s script) String() string {
	var text strings.Builder
	for _, step := range s {
		fmt.Fprintln(&text, step)
	}
	return text.String()
}

// reseeded returns a copy of s whose seed is higher by n.
func (s script) reseeded(n int) script {
	setup := slices.DeleteFunc(slices.Clone(s[0]), func(argument string) bool { return strings.HasPrefix(argument, "seed=") })
	setup = append(setup, fmt.Sprint("seed=", s[0].number("seed")+n))
	return slices.Concat(script{setup}, s[1:])
}

// shrink returns a part of s for which fails is still true. It removes ever shorter runs of steps,
// until no single step can go or the deadline has passed.
func (s script) shrink(deadline time.Time, fails func(script) bool) script {
	for size := max(len(s)/2, 1); time.Now().Before(deadline); size = max(size/2, 1) {
		before := len(s)
		for end := len(s); end > 1 && time.Now().Before(deadline); end -= size {
			if shorter := slices.Concat(s[:max(end-size, 1)], s[end:]); fails(shorter) {
				s = shorter
			}
		}
		if size == 1 && len(s) == before {
			break
		}
	}
	return s
}
