package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"

	"peregrine/bench/generator"
	"peregrine/wire/client"
)

const (
	brokerName  = "broker-a"
	storeTopics = 203
	topicQueues = 8
	storeQueues = storeTopics * topicQueues
	bodyBytes   = 1024
	// recordOverhead is about what a stored message takes in the log, besides its body.
	recordOverhead = 240
	logFileBytes   = 1 << 30
	// spareGB keeps the file system so empty that no broker deletes files for lack of space.
	spareGB = 32
	// reservedHours is so long that no file of a kept image expires by itself.
	reservedHours = 10 * 365 * 24
)

// largeShares are the shares of all messages that the first topics of the full store have.
var largeShares = []float64{0.5, 0.1, 0.01}

func topicName(number int) string { return fmt.Sprintf("topic-%03d", number) }

// randomTopic returns the number of each of the first topics with its share in largeShares, and
// otherwise the number of any other topic.
func randomTopic(random *rand.Rand, topics int) int {
	rest := random.Float64()
	for number, share := range largeShares {
		if rest < share {
			return number
		}
		rest -= share
	}
	return len(largeShares) + random.IntN(topics-len(largeShares))
}

// fullStore is the shape of the store of the production rows, without its size.
var fullStore = storeShape{size: bodyBytes, batch: 1, topics: storeTopics, queues: topicQueues, shares: "skewed"}

// volumeSettings allow SQL92 filters, and let retention delete an expired file at any hour.
func volumeSettings() map[string]string {
	settings := expirySettings()
	settings["brokerName"] = brokerName
	settings["enablePropertyFilter"] = "true"
	return settings
}

// expirySettings let a broker delete a log file at any hour, once expireFile has made the file old.
func expirySettings() map[string]string {
	var hours []string
	for hour := range 24 {
		hours = append(hours, fmt.Sprintf("%02d", hour))
	}
	return map[string]string{"deleteWhen": strings.Join(hours, ";"), "fileReservedTime": fmt.Sprint(reservedHours)}
}

func expireFile(file string) error {
	expired := time.Now().Add(-(reservedHours + 1) * time.Hour)
	return os.Chtimes(file, expired, expired)
}

func (o *options) logGBOf(setup setup) float64 {
	if setup == volumeTakeover {
		return o.takeoverGB
	}
	return o.logGB
}

func (o *options) imageOf(setup setup) string {
	kind := "store"
	if setup == volumeTakeover {
		kind = "takeover"
	}
	return filepath.Join(o.keep, fmt.Sprintf("%s-%gGB.image", kind, o.logGBOf(setup)))
}

// limitBroker sets the memory and the priority with which the side's broker will start.
func (s *side) limitBroker(o *options, memoryMiB uint64) error {
	memory := memoryMiB << 20
	if s.isApache() {
		heap, err := humanize.ParseBytes(o.heap + "ib")
		if err != nil {
			return fmt.Errorf("--heap %s: expected a size such as 512m or 4g", o.heap)
		}
		memory += heap
	}
	if err := s.limitMemory(o.cgroup, memory); err != nil {
		return err
	}
	s.launcher = append(s.launcher, "nice", "-n", liveNice)
	return nil
}

// mountFullStore gives the side a cgroup and a volume of its own. The writes go to an overlay, so
// every start of every side finds the same store.
func (s *side) mountFullStore(ctx context.Context, o *options) error {
	if err := s.limitBroker(o, o.memoryMiB); err != nil {
		return err
	}
	flags := []string{"-overlay", filepath.Join(s.dir, "overlay")}
	if s.setup != volumeTakeover { // that image may be larger than the memory
		flags = append(flags, "-preload")
	}
	return s.mountVolume(ctx, o, o.imageOf(s.setup), flags...)
}

// formatImage creates a file system with room for a log of that size. flags are for mkfs.ext4.
func formatImage(image string, logGB float64, flags ...string) error {
	size := fmt.Sprintf("%.0fG", 2*logGB+spareGB)
	return execute("mkfs.ext4", append(flags, "-q", "-F", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, size)...)
}

// createImage creates the image with the full store of a setup, unless it exists.
func (o *options) createImage(ctx context.Context, setup setup) error {
	image := o.imageOf(setup)
	if _, err := os.Stat(image); err == nil {
		return nil
	}
	fmt.Fprintln(os.Stderr, "filling", image)
	partial := image + ".partial"
	defer os.Remove(partial)
	if err := formatImage(partial, o.logGBOf(setup)); err != nil {
		return err
	}
	// peregrine fills the store for both brokers, because it is quicker and writes the same files.
	filler := &side{name: "filler", binary: o.binary}
	shape := fullStore
	shape.logMB = int(1000 * o.logGBOf(setup))
	err := o.changeImage(ctx, filler, partial, func() error {
		_, err := fillStore(ctx, filler, shape)
		return err
	})
	if err == nil && setup == volumeTakeover {
		err = o.runApacheOn(ctx, partial)
	}
	if err != nil {
		return err
	}
	// Otherwise the kernel would write the image back during the first measurements.
	if err := execute("sync", partial); err != nil {
		return err
	}
	return os.Rename(partial, image)
}

// changeImage starts a broker on the image itself, calls change, and stops the broker cleanly.
func (o *options) changeImage(ctx context.Context, s *side, image string, change func() error) error {
	defer s.stop()
	if err := s.createDir(o, volumeTakeover); err != nil {
		return err
	}
	if err := s.mountVolume(ctx, o, image); err != nil {
		return err
	}
	if err := s.startBroker(ctx, o); err != nil {
		return err
	}
	if err := change(); ctx.Err() != nil {
		return ctx.Err()
	} else if err != nil {
		return fmt.Errorf("%w\n%s", err, s.logs())
	}
	return errors.Join(s.settle(ctx), s.Stop(syscall.SIGTERM))
}

// fillStore sends messages to random queues until the log has its size.
func fillStore(ctx context.Context, s *side, shape storeShape) (storeContent, error) {
	content := storeContent{Messages: make([]int, shape.topics*shape.queues)}
	random := rand.New(rand.NewPCG(1, 1))
	o := shape.options("send", s.Addr(), 0, shape.topics)
	o.Filter = expressions["sql"] // gives the messages their property amount
	o.ChooseQueue = func() int {
		topic, queue := random.IntN(shape.topics), random.IntN(shape.queues)
		if shape.shares == "skewed" {
			topic = randomTopic(random, shape.topics)
		}
		content.Messages[topic*shape.queues+queue] += shape.batch
		return queue*shape.topics + topic
	}
	if err := generator.Fill(ctx, o, shape.logMB*1e6/(shape.size+recordOverhead)); err != nil {
		return content, err
	}
	info, err := runtimeInfo(ctx, s.Addr(), client.Security{})
	if err == nil {
		content.LogBytes, err = strconv.Atoi(info["commitLogMaxOffset"])
	}
	return content, err
}

// settle removes the limits of the volume, and waits until the broker has done the work that a
// load has left. That work must not reach into the run of the next side.
func (s *side) settle(ctx context.Context) error {
	if err := s.volume.limit(unlimited); err != nil {
		return err
	}
	if err := s.awaitDispatch(ctx, client.Security{}); err != nil {
		return err
	}
	_, err := s.cpuWhenIdle()
	return errors.Join(err, execute("sync", "--file-system", s.storeDir()))
}
