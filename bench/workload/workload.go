// Package workload reads the files that describe a load for `peregrine bench`. It knows nothing
// about brokers or clients.
//
// A workload has streams, which run at the same time, and phases, which raise and lower their
// rates. docs/reference/workloads.md has the keys.
//
//	fields.go          a YAML mapping, with errors that name the line and the form that would work
//	parse.go           peregrine's own format
//	openmessaging.go   the format of OpenMessaging Benchmark
//	shape.go           when a stream's messages are due
package workload

import (
	"embed"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"time"
)

// Kind is the type of a stream's messages.
type Kind string

// The kinds of a stream.
const (
	Normal        Kind = "normal"
	Ordered       Kind = "ordered"
	Delayed       Kind = "delayed"
	Transactional Kind = "transactional"
)

// Workload is the content of a file.
type Workload struct {
	Name     string
	File     string
	Warmup   time.Duration
	Duration time.Duration // with phases, that of all phases
	Streams  []Stream
}

// Stream is the traffic of one topic, or of several equal topics.
type Stream struct {
	Name string
	Line int // in the file

	Kind           Kind
	Protocol       string
	Topic          string // "" lets the generator name it
	Topics, Queues int

	Rate      float64 // messages/s at a load of 1; 0 is as fast as the broker responds
	IsEven    bool    // the messages are evenly spaced, and not sent at random times
	Shape     Shape   // nil without phases
	Producers int
	Batch     int
	Bodies    SizeMix
	Tags      string
	HasKeys   bool
	Delay     time.Duration

	Groups, Consumers int
	Filter            string
	Processing        time.Duration
	// Backlog is the number of messages that are sent before the run. The last LaggingGroups groups
	// begin with those messages.
	Backlog, LaggingGroups int
}

// Limits of a file.
const (
	fileBytesMax = 1 << 20
	streamsMax   = 100
	phasesMax    = 100
	bodiesMax    = 16
	weightMax    = 1000
	// A body begins with the stamp by which the generator recognises it.
	bodyBytesMin, bodyBytesMax = 32, 4 << 20
	countMax                   = 1_000_000_000
)

//go:embed examples/*.yaml
var examples embed.FS

// Examples has the names of the workloads that come with the product.
const Examples = "orders, logs or burst"

// Load reads a file. A name without a dot or a slash is that of an example.
func Load(name string) (*Workload, error) {
	if strings.ContainsAny(name, `./`) {
		text, err := readFile(name, fileBytesMax)
		if err != nil {
			return nil, err
		}
		return Parse(name, text)
	}
	text, err := examples.ReadFile("examples/" + name + ".yaml")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("there is no example %q; expected %s, or a file such as ./%s", name, Examples, name)
	}
	return Parse(name, text)
}

func readFile(path string, bytesMax int) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	content, err := io.ReadAll(io.LimitReader(f, int64(bytesMax)+1))
	if len(content) > bytesMax {
		return nil, fmt.Errorf("%s has more than %d bytes", path, bytesMax)
	}
	return content, err
}

// readPayload returns the body that a file has.
func readPayload(path string) (SizeShare, error) {
	content, err := readFile(path, bodyBytesMax)
	if err == nil && len(content) < bodyBytesMin {
		err = fmt.Errorf("%s has %d bytes, but a body needs at least %d", path, len(content), bodyBytesMin)
	}
	return SizeShare{Bytes: len(content), Weight: 1, Content: content}, err
}

// The values of Stream.Protocol.
const (
	ProtocolPull = "pull" // Remoting, with consumers that pull
	ProtocolPop  = "pop"  // Remoting, with consumers that pop and acknowledge
	ProtocolGRPC = "grpc" // the producers and push consumers of RocketMQ 5's SDKs
)
