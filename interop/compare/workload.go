package main

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
)

const (
	storeQueuesMax = 10_000
	// requestBytesMax is the default of maxMessageSize, which also limits a batch.
	requestBytesMax = 4 << 20
	// drawnCursorsMax limits the queues that all groups of a draw read together. With more, the
	// first pull of each queue would already fill the measured period.
	drawnCursorsMax = 4096
	// drawnPopsMax limits the pops in flight. With more, their acknowledgements could overflow the
	// queue of Apache's proxy, which holds 10,000 calls.
	drawnPopsMax = 300
	// liveWindow is the number of messages that the producer of a live workload has in flight.
	liveWindow = 512
	// drawsPerServer consecutive draws share a store and its brokers, because filling a store and
	// warming Apache up take much longer than measuring.
	drawsPerServer = 4
)

// storeShape determines the content of a filled store.
type storeShape struct {
	size, batch, topics, queues, logMB int
	shares                             string
}

// server holds the values of a workload that cannot change while a broker runs.
type server struct {
	storeShape
	flush, disk string
	memoryMiB   int
	loops       int // of each peregrine; 0 for its default
}

// workload is all that determines one row of the draws. The method keys explains the fields.
type workload struct {
	server
	groups, first, read, connections int
	protocol, filter, lag, places    string
}

// defaultWorkload has the topics of the production rows.
var defaultWorkload = workload{
	server: server{storeShape{bodyBytes, 1, storeTopics, topicQueues, 1000, "skewed"}, "async", "standard", 2048, 0},
	groups: 1, read: 1, connections: topicQueues, protocol: "pull", filter: "none", lag: "disk", places: "same",
}

var volumes = map[string]limits{standard.name: standard, fast.name: fast}

// workloadKey is a key of the text form. Its value is either a number or one of some words.
type workloadKey struct {
	name, help  string
	number      *int
	least, most int
	word        *string
	words       []string
}

func (w *workload) keys() []workloadKey {
	number := func(name string, field *int, least, most int, help string) workloadKey {
		return workloadKey{name: name, help: help, number: field, least: least, most: most}
	}
	word := func(name string, field *string, words, help string) workloadKey {
		return workloadKey{name: name, help: help, word: field, words: strings.Fields(words)}
	}
	return []workloadKey{
		number("size", &w.size, 100, 1<<20, "bytes in a body"),
		number("batch", &w.batch, 1, 32, "messages in a send"),
		number("topics", &w.topics, 1, 1000, "topics, whose messages are interleaved at random"),
		number("queues", &w.queues, 1, 1024, "queues in each topic"),
		number("log", &w.logMB, 1, 20_000, "MB in the filled log"),
		word("shares", &w.shares, "even skewed", "if skewed, topics 0, 1 and 2 have half, a tenth and a hundredth of the log"),
		word("flush", &w.flush, "async sync", "flushDiskType"),
		word("disk", &w.disk, "local standard fast", "the local disk or a simulated volume"),
		number("memory", &w.memoryMiB, 128, 1<<20, "the broker's limit in MiB; Apache gets its heap in addition"),
		number("loops", &w.loops, 0, 256, "event loops of peregrine; 0 for its default"),
		number("groups", &w.groups, 1, 1000, "consumer groups"),
		number("first", &w.first, 0, 999, "number of the first topic that is read"),
		number("read", &w.read, 1, 1000, "topics that are read; they are assigned to the groups in turn"),
		number("connections", &w.connections, 1, 1024, "connections of each group"),
		word("protocol", &w.protocol, "pull pop grpc", "how the groups consume"),
		word("filter", &w.filter, "none tag sql", "the tag matches a hundredth of the messages, and the SQL92 expression half"),
		word("lag", &w.lag, "live memory disk", "the groups follow a producer, or read the filled log from memory or from disk"),
		word("places", &w.places, "same spread", "the groups begin at the start of the log, or are spread over its first half"),
	}
}

func (k workloadKey) String() string {
	if k.word != nil {
		return k.name + "=" + *k.word
	}
	return fmt.Sprint(k.name, "=", *k.number)
}

func (k workloadKey) allowed() string {
	if k.word != nil {
		return "one of " + strings.Join(k.words, ", ")
	}
	return fmt.Sprint(k.least, " to ", k.most)
}

func (k workloadKey) set(value string) (isAllowed bool) {
	if k.word != nil {
		*k.word = value
		return slices.Contains(k.words, value)
	}
	n, err := strconv.Atoi(value)
	*k.number = n
	return err == nil && n >= k.least && n <= k.most
}

// String names every key, so that a text keeps its meaning when a default changes.
func (w workload) String() string {
	var pairs []string
	for _, k := range w.keys() {
		pairs = append(pairs, k.String())
	}
	return strings.Join(pairs, ",")
}

func workloadHelp() (text string) {
	for _, k := range defaultWorkload.keys() {
		text += fmt.Sprintf("\n  %-14s %s (%s)", k, k.help, k.allowed())
	}
	return text
}

// parseWorkload reads "key=value,...". A missing key has the value of defaultWorkload.
func parseWorkload(text string) (workload, error) {
	w := defaultWorkload
	keys := w.keys()
	for pair := range strings.SplitSeq(text, ",") {
		name, value, _ := strings.Cut(pair, "=")
		i := slices.IndexFunc(keys, func(k workloadKey) bool { return k.name == name })
		if i < 0 {
			return w, fmt.Errorf("unknown key %q; --help lists the keys", name)
		}
		if !keys[i].set(value) {
			return w, fmt.Errorf("%s: expected %s", pair, keys[i].allowed())
		}
	}
	return w, w.check()
}

func (w workload) check() error {
	switch {
	case w.topics*w.queues > storeQueuesMax:
		return fmt.Errorf("topics times queues must be at most %d", storeQueuesMax)
	case w.size*w.batch > requestBytesMax/2:
		return fmt.Errorf("size times batch must be at most %d", requestBytesMax/2)
	case w.shares == "skewed" && w.topics <= len(largeShares):
		return fmt.Errorf("shares=skewed needs more than %d topics; add shares=even", len(largeShares))
	case w.first+w.read > w.topics:
		return errors.New("first plus read must not exceed topics")
	case w.lag == "memory" && w.logMB > w.memoryMiB:
		return errors.New("with lag=memory, the log must fit in the memory; lower log, or raise memory")
	}
	return nil
}

// drawer makes the random choices of a seed.
type drawer struct {
	*rand.Rand
	unused map[string][]string // by the argument of word
}

// between makes each order of magnitude equally likely. It returns each bound in about a twelfth
// of the calls, because a design is most likely to fail at the extremes.
func (d drawer) between(least, most int) int {
	exponent := 1.2*d.Float64() - 0.1
	n := math.Round(float64(least) * math.Pow(float64(most)/float64(least), exponent))
	return min(max(int(n), least), most)
}

// word draws without replacement, so that even a few draws have every one of the words.
func (d drawer) word(words string) string {
	unused := d.unused[words]
	if len(unused) == 0 {
		unused = strings.Fields(words)
	}
	i := d.IntN(len(unused))
	word := unused[i]
	d.unused[words] = slices.Delete(unused, i, i+1)
	return word
}

func drawWorkloads(seed uint64, count int) (drawn []workload) {
	d := drawer{rand.New(rand.NewPCG(seed, 0)), map[string][]string{}}
	// The loops have a generator of their own, so that a seed has the same workloads as it had in
	// the releases before they were drawn.
	loops := drawer{rand.New(rand.NewPCG(seed, 1)), map[string][]string{}}
	var shared server
	for i := range count {
		if i%drawsPerServer == 0 {
			shared = d.server()
			shared.loops, _ = strconv.Atoi(loops.word("1 2 4"))
		}
		drawn = append(drawn, d.workload(shared))
	}
	return drawn
}

func (d drawer) server() server {
	s := defaultWorkload.server
	s.shares = "even"
	// Most real messages are small, so most of the few stores of a seed have small messages too.
	if d.word("small small large") == "small" {
		s.size = d.between(100, 8000)
	} else {
		s.size = d.between(8000, 1_000_000)
	}
	if d.word("single batch") == "batch" {
		s.batch = d.between(2, min(32, requestBytesMax/2/s.size))
	}
	s.topics = d.between(1, 200)
	s.queues = d.between(4, min(1024, storeQueuesMax/s.topics))
	s.flush = d.word("async sync")
	s.disk = d.word("local standard fast")
	return s
}

func (d drawer) workload(s server) workload {
	w := workload{server: s, connections: 1, places: "same"}
	w.protocol = d.word("pull pop grpc")
	w.filter = d.word("none none tag sql")
	w.lag = d.word("live memory disk disk")
	subscriptionsMax := drawnCursorsMax / w.queues
	w.groups = d.between(1, min(200, subscriptionsMax))
	// With less than a tenth of the topics, the backlog would often end before it can be measured.
	w.read = d.between((w.topics+9)/10, min(w.topics, subscriptionsMax))
	if messages := w.logMB * 1e6 / w.size * w.read / w.topics; w.filter == "tag" && messages < 10_000 {
		w.filter = "sql" // hardly any message would have the tag
	}
	if w.lag != "live" && w.groups > 1 {
		w.places = d.word("same spread")
	}
	if d.word("few many") == "many" {
		w.connections = w.queues
	}
	if w.protocol != "pull" { // each connection reads all queues, and more would only compete
		w.connections = min(w.connections, 8, drawnPopsMax/max(w.groups, w.read))
	}
	return w
}
