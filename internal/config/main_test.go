package config

import (
	"io/fs"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Cmdline is package cmdline, which these tests cannot import, since it imports this package.
// cmdline_test.go fills it in.
var Cmdline struct {
	Load, LoadProxy func([]string, func(string) string, func(string) ([]byte, error)) (*Config, Report, error)
	Flags           func() *pflag.FlagSet
	ErrHelp         error
}

func noEnv(string) string { return "" }

// load calls Load with args and, unless conf is empty, a broker.conf with that content.
func load(conf string, args ...string) (*Config, Report, error) {
	if conf != "" {
		args = append([]string{"-c", "broker.conf"}, args...)
	}
	return Cmdline.Load(args, noEnv, func(path string) ([]byte, error) {
		if path != "broker.conf" {
			return nil, &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
		}
		return []byte(conf), nil
	})
}

func mustLoad(t *testing.T, conf string, args ...string) (*Config, Report) {
	t.Helper()
	c, r, err := load(conf, args...)
	if err != nil {
		t.Fatal(err)
	}
	return c, r
}

func errorLines(err error) []string {
	if err == nil {
		return nil
	}
	return strings.Split(err.Error(), "\n")
}

func equal[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: %v, want %v", what, got, want)
	}
}

func keyNamed(t *testing.T, name string) Key {
	t.Helper()
	for _, k := range Keys() {
		if k.Name == name {
			return k
		}
	}
	t.Fatal("no key", name)
	return Key{}
}

func lines(list []string) string { return strings.Join(list, "\n") + "\n" }
