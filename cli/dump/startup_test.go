package dump

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/tiered"
	"peregrine/store/tiered/tiertest"
)

// unusableDirectories returns ways to make root unusable, keyed by the rows of "The broker refuses
// the directory" in docs/reference/store-errors.md. Each returns extra arguments for the broker and
// dump.
func unusableDirectories(root string) map[string][]func() (args []string, err error) {
	at := func(name string) string { return filepath.Join(root, filepath.FromSlash(name)) }
	logFile := func(n int) string { return at(fmt.Sprintf("commitlog/%020d", n*65536)) }
	put := func(name string, size int) error {
		return errors.Join(os.RemoveAll(at(name)), os.MkdirAll(filepath.Dir(at(name)), 0o755),
			os.WriteFile(at(name), make([]byte, size), 0o644))
	}
	mkdir := func(name string) error { return errors.Join(os.RemoveAll(at(name)), os.MkdirAll(at(name), 0o755)) }
	do := func(err func() error) func() ([]string, error) { return func() ([]string, error) { return nil, err() } }
	return map[string][]func() ([]string, error){
		"No log files, or only empty ones": {
			do(func() error { return os.RemoveAll(at("commitlog")) }),
			do(func() error { return mkdir("commitlog") }),
			do(func() error { return errors.Join(mkdir("commitlog"), put("commitlog/00000000000000000000", 65536)) }),
		},
		"A RocksDB database cannot be taken over": {
			do(func() error { return put("config/rdb/000004.log", 10) }),
			do(func() error { return put("consumequeue/000004.sst", 16) }),
		},
		"A newer release has written the data": {do(func() error { return os.WriteFile(at("peregrine.format"), []byte("3\n"), 0o644) })},
		"`peregrine.incomplete` exists":        {do(func() error { return put("peregrine.incomplete", 0) })},
		"`rocksdbstore` has records": {
			do(func() error { return errors.Join(mkdir("rocksdbstore"), put("rocksdbstore/000004.log", 10)) }),
		},
		"`kvStore` has data": {do(func() error { return put("kvStore/000004.log", 10) })},
		"All log, queue or index files differ from the configured size": {
			func() ([]string, error) { return []string{"mappedFileSizeConsumeQueue=8000"}, nil },
			func() ([]string, error) { return []string{"mappedFileSizeCommitLog=131072"}, nil },
			func() ([]string, error) { return []string{"maxHashSlotNum=100"}, nil },
		},
		"The only log file is too short": {
			do(func() (err error) {
				for n := range 7 {
					err = errors.Join(err, os.Remove(logFile(n)))
				}
				return errors.Join(err, os.Truncate(logFile(7), 40000))
			}),
		},
		"Log files are swapped": {
			do(func() error {
				return errors.Join(os.Rename(logFile(1), at("aside")), os.Rename(logFile(2), logFile(1)),
					os.Rename(at("aside"), logFile(2)))
			}),
		},
		"A log file in the middle is too short": {
			do(func() error { return os.Truncate(logFile(3), 500) }),
			do(func() error { return os.Truncate(logFile(0), 0) }),
		},
		"A record has no property CRC": {
			func() ([]string, error) { return []string{"enabledAppendPropCRC=true", "forceVerifyPropCRC=true"}, nil },
		},
		"Two log files have the same name": {
			func() ([]string, error) {
				return []string{"readOnlyCommitLogStorePaths=" + at("old")}, put("old/00000000000000065536", 65536)
			},
		},
		"A log file is missing": {do(func() error { return os.Remove(logFile(3)) })},
		"A file is in place of a directory": {
			do(func() error { return put("commitlog", 3) }),
			do(func() error { return put("consumequeue", 3) }),
			do(func() error { return put("consumequeue/FixA", 3) }),
			do(func() error { return put("consumequeue/FixA/0", 3) }),
			do(func() error { return put("index", 3) }),
			do(func() error { return mkdir("checkpoint") }),
			do(func() error { return mkdir("config/topics.json") }),
			do(func() error { return mkdir("commitlog/00000000000000524288") }),
		},
		"The tier is needed": {
			func() ([]string, error) {
				return []string{"-c", at("../broker.conf")}, errors.Join(put("../broker.conf", 0), tiertest.MarkRestored(root))
			},
		},
		"Light message queues": {do(func() error { return put("consumequeue/%LMQ%a/0/00000000000000000000", 4000) })},
	}
}

// Every mode of dump prints the error with which the broker refuses a directory, and none promises
// that the next start recovers it.
func TestDumpReportsStartupErrors(t *testing.T) {
	text, err := os.ReadFile("../../docs/reference/store-errors.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "\n## The broker refuses the directory\n")
	section, _, _ = strings.Cut(section, "\n#")
	var rows []string
	for line := range strings.Lines(section) {
		if strings.HasPrefix(line, "| ") && !strings.HasPrefix(line, "| ---") && !strings.HasPrefix(line, "| Symptom") {
			rows = append(rows, line[2:])
		}
	}
	all := unusableDirectories("")
	for _, row := range rows {
		covered := false
		for name := range all {
			covered = covered || strings.HasPrefix(row, name)
		}
		if !covered {
			t.Errorf("no test case for row %q", row)
		}
	}
	if len(rows) != len(all) {
		t.Errorf("%d rows, %d kinds of directories", len(rows), len(all))
	}
	for name, kinds := range all {
		for i := range kinds {
			if i > 0 && testutil.Scale(true, false) {
				continue
			}
			t.Run(fmt.Sprint(name, " ", i), func(t *testing.T) {
				root := unpackStore(t, "clean-5.5.0")
				given, err := unusableDirectories(root)[name][i]()
				if err != nil {
					t.Fatal(err)
				}
				args := slices.Concat([]string{"--store", root}, repairSizes, given)
				o, err := parseDump(args)
				if err != nil {
					t.Fatal(err)
				}
				cfg, err := o.startConfig(nil)
				if err != nil {
					t.Fatal(err)
				}
				before := fingerprint(t, root)
				err = tryStart(cfg)
				if !errors.Is(err, store.ErrRefused) {
					t.Fatalf("Open: %v", err)
				}
				output := strings.TrimPrefix(err.Error(), "store: ")
				for _, flags := range [][]string{{}, {"--verify"}, {"--repair"}, {"--repair", "--fill"}} {
					var stdout, stderr bytes.Buffer
					code := dump(append(flags, args...), &stdout, &stderr)
					if len(flags) > 0 && code != exit.Failed && code != exit.Store {
						t.Errorf("%v: exit code %d", flags, code)
					}
					printed := stdout.String() + stderr.String()
					if !strings.Contains(printed, "the broker will not start: "+output+"\n") ||
						strings.Contains(printed, "the next start") {
						t.Errorf("%v: Open failed with\n%s\ndump printed\n%s", flags, output, printed)
					}
				}
				if fingerprint(t, root) != before {
					t.Error("the directory changed")
				}
			})
		}
	}
}

// tryStart checks the tier and opens the store, in the order of serve.
func tryStart(cfg *config.Config) error {
	if err := tiered.Check(sysio.OS{}, cfg); err != nil {
		return err
	}
	st, err := store.Open(store.Options{Config: cfg})
	if err == nil {
		st.Close(false)
	}
	return err
}
