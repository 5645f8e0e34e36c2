// Package embedded runs a RocketMQ-compatible broker inside a Go program, usually a test:
//
//	b := embedded.ForTest(t, embedded.Options{})
//	// Give b.NameServer() to a Remoting client, or b.Endpoint() to a gRPC SDK.
//
// It is the broker of "peregrine serve --dev" on free loopback ports, so topics and groups are
// created on first use. It reads no settings from the environment, and handles no signals. Many can
// run in one process.
//
// This is the only package of the module with a stable API. It imports net/http/pprof, which adds
// its handlers to http.DefaultServeMux.
package embedded

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"

	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/node"
	"peregrine/wire"
)

// Options configure a Broker. The zero value is ready to use.
type Options struct {
	// Dir is the directory of the store, which outlives the Broker. It must be missing, empty, or
	// that of an earlier Broker. The default is a temporary one, which Close removes.
	Dir string
	// Topics and Groups are created before Start returns.
	Topics []Topic
	Groups []Group
	// Settings are keys of broker.conf, such as "messageDelayLevel". An unknown key is an error.
	Settings map[string]string
	// Log gets the broker's log, one line per Write, from one goroutine. The default discards it.
	Log io.Writer
}

// Topic describes a readable and writable topic.
type Topic struct {
	Name string
	// Queues is 4 by default.
	Queues int32
	// Type is NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY, LITE or MIXED, or "" for none. Messages
	// of other types are rejected only with the setting enableTopicMessageTypeCheck=true.
	Type string
	// Attributes have plain keys, such as "idempotence.window".
	Attributes map[string]string
}

// Group describes a consumer group.
type Group struct {
	Name string
	// Orderly makes gRPC consumers get the messages of a message group in order.
	Orderly bool
	// MaxAttempts is how often a message is delivered before it becomes a dead letter, 17 by
	// default. Remoting consumers bring their own limit.
	MaxAttempts int32
	// Attributes have plain keys, such as "lite.bind.topic".
	Attributes map[string]string
}

// ErrClosed is returned by the methods of a Broker after Close.
var ErrClosed = errors.New("the embedded broker is closed")

// Broker is a running broker with its name server. Its methods are safe for concurrent use.
type Broker struct {
	node        *node.Node
	dir         string
	isTemporary bool

	mu     sync.Mutex // held during changes, so that Close does not take the store from under them
	closed bool
}

// Start returns once the broker accepts clients. The caller must call Close. After an error nothing
// is left running.
func Start(o Options) (*Broker, error) {
	args, err := o.arguments()
	if err != nil {
		return nil, err
	}
	b := &Broker{dir: o.Dir, isTemporary: o.Dir == ""}
	if b.isTemporary {
		b.dir, err = os.MkdirTemp("", "peregrine-")
		if err != nil {
			return nil, err
		}
	}
	if o.Log == nil {
		o.Log = io.Discard
	}
	flags := map[string]string{"dev": "true", "store": b.dir}
	b.node, err = node.Start(config.Arguments{Flags: flags, Settings: args}, o.Log)
	if err != nil {
		return nil, errors.Join(err, b.removeDir())
	}

	for _, topic := range o.Topics {
		err = errors.Join(err, b.CreateTopic(topic))
	}
	for _, group := range o.Groups {
		err = errors.Join(err, b.CreateGroup(group))
	}
	if err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
}

func (o Options) arguments() ([]string, error) {
	args := []string{"listenPort=0", "peregrine.namesrvListen=0", "peregrine.grpcListen=0", "peregrine.http=0"}
	for _, key := range slices.Sorted(maps.Keys(o.Settings)) {
		switch {
		case key == "storePathRootDir":
			return nil, errors.New("the setting storePathRootDir does not apply; use Options.Dir")
		case key == "peregrine.dev", strings.HasPrefix(key, "-"), strings.Contains(key, "="):
			return nil, fmt.Errorf("%q is not a setting of an embedded broker", key)
		}
		args = append(args, key+"="+o.Settings[key])
	}
	return args, nil
}

// NameServer returns the host:port for Remoting clients, mqadmin and the peregrine command.
func (b *Broker) NameServer() string { return b.node.Addrs().NameServer }

// Endpoint returns the host:port for the gRPC SDKs.
func (b *Broker) Endpoint() string { return b.node.Addrs().GRPC }

// Addr returns the broker's own host:port, as routes name it.
func (b *Broker) Addr() string { return b.node.Addrs().Broker }

// ConsoleURL returns the address of the web console. It ends in a slash.
func (b *Broker) ConsoleURL() string { return b.node.Addrs().ConsoleURL }

// Dir returns the directory of the store.
func (b *Broker) Dir() string { return b.dir }

// CreateTopic creates or updates a topic. Clients find it as soon as this returns.
func (b *Broker) CreateTopic(t Topic) error {
	queues := cmp.Or(t.Queues, 4)
	topic := wire.TopicConfig{TopicName: t.Name, ReadQueueNums: queues, WriteQueueNums: queues,
		Perm: topics.PermRead | topics.PermWrite, Attributes: additions(t.Attributes)}
	if t.Type != "" {
		topic.Attributes["+message.type"] = t.Type
	}
	if err := b.whileOpen(func() error { return b.node.CreateTopic(topic) }); err != nil {
		return fmt.Errorf("creating topic %q: %w", t.Name, err)
	}
	return nil
}

// CreateGroup creates or updates a consumer group.
func (b *Broker) CreateGroup(g Group) error {
	if g.MaxAttempts < 0 {
		return fmt.Errorf("creating group %q: MaxAttempts must not be negative", g.Name)
	}
	group := wire.NewSubscriptionGroupConfig(g.Name)
	group.ConsumeMessageOrderly = g.Orderly
	group.Attributes = additions(g.Attributes)
	if g.MaxAttempts > 0 {
		group.RetryMaxTimes = g.MaxAttempts - 1
	}
	if err := b.whileOpen(func() error { return b.node.CreateGroup(group) }); err != nil {
		return fmt.Errorf("creating group %q: %w", g.Name, err)
	}
	return nil
}

// additions returns attributes in the form of RocketMQ's AttributeParser.
func additions(attributes map[string]string) map[string]string {
	changes := map[string]string{}
	for key, value := range attributes {
		changes["+"+key] = value
	}
	return changes
}

func (b *Broker) whileOpen(change func() error) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return ErrClosed
	}
	return change()
}

// Close stops the broker and removes a temporary store. It also reports a failure that has stopped
// the broker earlier. A second call does nothing.
func (b *Broker) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return nil
	}
	b.closed = true
	err := b.node.Stop()
	return errors.Join(err, b.removeDir())
}

func (b *Broker) removeDir() error {
	if !b.isTemporary {
		return nil
	}
	return os.RemoveAll(b.dir)
}

// TB is the part of testing.TB that ForTest needs.
type TB interface {
	Helper()
	Cleanup(func())
	Errorf(format string, args ...any)
	Fatalf(format string, args ...any)
	Output() io.Writer
}

// ForTest starts a broker that is closed when the test ends, and fails the test if either step
// fails. By default the log goes to the test's output, which go test shows after a failure.
func ForTest(t TB, o Options) *Broker {
	t.Helper()
	if o.Log == nil {
		o.Log = t.Output()
	}
	b, err := Start(o)
	if err != nil {
		t.Fatalf("starting the embedded broker: %v", err)
	}
	t.Cleanup(func() {
		if err := b.Close(); err != nil {
			t.Errorf("closing the embedded broker: %v", err)
		}
	})
	return b
}
