package simulation

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path"
	"slices"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/store"
)

// storeCopy is a second machine with a copy of a stopped broker's store. What is done to it has no
// effect on the run, so it can suffer what the model has no allowance for.
type storeCopy struct {
	*node
	s    *simulation
	log  *trace
	step step
	what string // that was done to it

	mayRevive bool // see corruption
}

// stopsForCopy stops a lone broker, and reports whether its store is sound and its disk has room.
func (s *simulation) stopsForCopy() bool {
	s.up()
	if s.isDisturbed() || s.diskUsed > 0 || s.trace.sawCorruption() {
		return false
	}
	s.down(stopped)
	return true
}

// copyStore returns a machine on which nothing expires and nothing is compacted.
func (s *simulation) copyStore(st step, what string) *storeCopy {
	s.trace.printf("(a copy of the store: %s)", what)
	c := &storeCopy{s: s, log: &trace{out: traceWriter{s.trace}, began: s.trace.began}, step: st, what: what}
	logger := slog.New(slog.NewTextHandler(c.log, &slog.HandlerOptions{ReplaceAttr: withoutTime}))
	c.node = &node{surroundings: s.node.surroundings, name: "the copy", ip: s.node.ip, logger: logger, disk: s.node.disk.Kill(),
		settings: slices.Clone(s.node.settings)}
	c.configure("fileReservedTime=100000", "compactionScheduleInternal=86400000")
	return c
}

// traceWriter adds lines to a trace without their being taken for the broker's.
type traceWriter struct{ *trace }

func (w traceWriter) Write(line []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.out.Write(line)
}

func (c *storeCopy) fail(kind, format string, args ...any) {
	c.s.fail(kind, "a copy of the store with %s: %s", c.what, fmt.Sprintf(format, args...))
}

func (c *storeCopy) read(file string) []byte {
	data, _ := sysio.ReadFile(c.disk, file) // a missing file is empty
	return data
}

// write creates or replaces a file. A relative name is below the store's directory.
func (c *storeCopy) write(file string, data []byte) {
	if !path.IsAbs(file) {
		file = path.Join(root, file)
	}
	if err := errors.Join(c.disk.MkdirAll(path.Dir(file), sysio.DirMode), sysio.AtomicWriteFile(c.disk, file, data, false)); err != nil {
		panic(err)
	}
}

func (c *storeCopy) remove(files ...string) {
	for _, file := range files {
		if !path.IsAbs(file) {
			file = path.Join(root, file)
		}
		entries, _ := c.disk.ReadDir(file)
		for _, e := range entries {
			c.remove(path.Join(file, e.Name))
		}
		_ = c.disk.Remove(file) // it need not exist
		_ = c.disk.SyncDir(path.Dir(file))
	}
}

// filesLike returns the files that match a pattern, sorted by their last element.
func (c *storeCopy) filesLike(pattern string) []string {
	files := slices.DeleteFunc(c.files(root), func(file string) bool {
		matches, _ := path.Match(path.Join(root, pattern), file)
		return !matches || len(c.read(file)) == 0
	})
	slices.Sort(files)
	slices.SortStableFunc(files, func(a, b string) int { return strings.Compare(path.Base(a), path.Base(b)) })
	return files
}

// usedLogFiles leaves out those that are only prepared.
func (c *storeCopy) usedLogFiles() []string {
	return slices.DeleteFunc(c.filesLike("*log*/0*"), func(file string) bool { return string(c.read(file)[:4]) == "\x00\x00\x00\x00" })
}

// contents leaves out the lock file, which a start creates before it looks at the rest.
func (c *storeCopy) contents() map[string]string {
	all := map[string]string{}
	for _, file := range c.files(root) {
		all[file] = string(c.read(file))
	}
	delete(all, path.Join(root, "lock"))
	return all
}

// mistake is a row of the table "The broker refuses the directory" in
// docs/reference/store-errors.md. make reports whether it applies to the store.
type mistake struct {
	what string
	make func(c *storeCopy, log []string) bool
}

func withFile(name string) func(*storeCopy, []string) bool {
	return func(c *storeCopy, _ []string) bool {
		c.write(name, []byte("left behind"))
		return true
	}
}

var mistakes = []mistake{
	{"an unfinished restore", withFile("peregrine.restoring")},
	{"Apache's POP records", withFile("kvStore/000004.log")},
	{"Apache's tier", withFile("tieredstore/cluster/broker/data")},
	{"the metadata of Apache's tier", withFile("config/tieredStoreMetadata.json")},
	{"a directory for a table", withFile("config/restored.json/file")},
	{"a directory for a log file", withFile("commitlog/00000000001073741824/file")},
	{"a file for a topic", withFile("consumequeue/restored")},
	{"a file for a queue", withFile("consumequeue/restored/0")},
	{"a file for the ext files of a topic", withFile("consumequeue_ext/restored")},
	{"a file for the ext files of a queue", withFile("consumequeue_ext/restored/0")},
	{"an unreadable RocksDB", func(c *storeCopy, _ []string) bool {
		c.write("rocksdbstore/CURRENT", []byte("MANIFEST-000005\n"))
		c.write("rocksdbstore/000004.sst", []byte("left behind"))
		return true
	}},
	{"a directory for the checkpoint", func(c *storeCopy, log []string) bool {
		c.remove("checkpoint")
		return withFile("checkpoint/file")(c, log)
	}},
	{"a file for the index", func(c *storeCopy, log []string) bool {
		c.remove("index")
		return withFile("index")(c, log)
	}},
	{"no log", func(c *storeCopy, _ []string) bool {
		c.remove("commitlog", "log-b")
		return len(c.filesLike("consumequeue/*/*/*")) > 0
	}},
	{"only an index", func(c *storeCopy, _ []string) bool {
		c.remove("commitlog", "log-b", "consumequeue", "consumequeue_kv")
		return slices.ContainsFunc(c.filesLike("index/*"), func(file string) bool { return c.indexItems(file) > 0 })
	}},
	{"larger log files in its settings", func(c *storeCopy, _ []string) bool {
		c.configure(fmt.Sprint("mappedFileSizeCommitLog=", 2*c.cfg.MappedFileSizeCommitLog))
		return true
	}},
	{"smaller log files in its settings", func(c *storeCopy, _ []string) bool {
		c.configure("mappedFileSizeCommitLog=8192")
		return true
	}},
	{"only one log file, which is too short, and no state", func(c *storeCopy, log []string) bool {
		c.remove(slices.DeleteFunc(c.filesLike("*log*/0*"), func(file string) bool { return file == log[0] })...)
		c.remove("peregrine.state")
		c.configure(fmt.Sprint("mappedFileSizeCommitLog=", 2*c.cfg.MappedFileSizeCommitLog))
		return len(log) > 1
	}},
	{"other queue files in its settings", func(c *storeCopy, _ []string) bool {
		c.configure("mappedFileSizeConsumeQueue=8000")
		return len(c.filesLike("consumequeue/*/*/*")) > 0
	}},
	{"other index files in its settings", func(c *storeCopy, _ []string) bool {
		c.configure("maxIndexNum=3000")
		return len(c.filesLike("index/*")) > 1 && c.cfg.MessageIndexEnable
	}},
	{"swapped log files", func(c *storeCopy, log []string) bool {
		if len(log) < 3 {
			return false
		}
		first := c.read(log[0])
		c.write(log[0], c.read(log[1]))
		c.write(log[1], first)
		return true
	}},
	{"a short log file in the middle", func(c *storeCopy, log []string) bool {
		c.write(log[0], c.read(log[0])[:5000])
		return len(log) > 1
	}},
	{"a long log file", func(c *storeCopy, log []string) bool {
		c.write(log[0], append(c.read(log[0]), 0))
		return len(log) > 1
	}},
	{"a missing log file", func(c *storeCopy, log []string) bool {
		c.remove(log[len(log)/2])
		return len(log) > 2
	}},
	{"a missing last file of a log in two directories", func(c *storeCopy, log []string) bool {
		all := c.filesLike("*log*/0*")
		c.remove(all[slices.Index(all, log[len(log)-1]):]...)
		return len(log) > 1 && strings.Contains(c.cfg.StorePathCommitLog, ",")
	}},
	{"a log file in two directories", func(c *storeCopy, log []string) bool {
		data := c.read(log[0])
		c.write("commitlog/"+path.Base(log[0]), data)
		c.write("log-b/"+path.Base(log[0]), data)
		return strings.Contains(c.cfg.StorePathCommitLog, ",")
	}},
	{"property CRCs that are required too early", func(c *storeCopy, _ []string) bool {
		hadNone := !c.cfg.EnabledAppendPropCRC
		c.configure("enabledAppendPropCRC=true", "forceVerifyPropCRC=true")
		return hadNone
	}},
}

// mistake makes each of the mistakes on a copy of the store. The start must be refused, and must
// change nothing.
func (s *simulation) mistake(st step) {
	if !s.stopsForCopy() {
		return
	}
	for _, m := range mistakes {
		c := s.copyStore(st, m.what)
		if log := c.usedLogFiles(); len(log) > 0 && m.make(c, log) {
			c.expectRejection()
			s.outcome.Counts["refused directories"]++
		}
	}
}

func (c *storeCopy) expectRejection() {
	before := c.contents()
	err := c.start(c.newProcess())
	c.s.trace.printf("  %v", err)
	if !errors.As(err, new(*store.RefusedError)) {
		c.fail("no rejection", "the result of the start is %v", err)
	}
	c.stop()
	if !maps.Equal(before, c.contents()) {
		c.fail("no rejection", "the refused start has changed it")
	}
}
