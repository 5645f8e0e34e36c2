package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"peregrine/interop"
	"peregrine/wire"
)

// The default sizes in the files of both brokers.
const (
	indexSlotsBytes = 40 + 5_000_000*4 // with the header
	queueFileBytes  = 6_000_000
	queueUnitBytes  = 20
)

func fileName(start int64) string { return fmt.Sprintf("%020d", start) }

func (s *side) logDir() string { return filepath.Join(s.storeDir(), "commitlog") }

func (s *side) queueDir(topic string, queue int) string {
	return filepath.Join(s.storeDir(), "consumequeue", topic, fmt.Sprint(queue))
}

// cacheIndexSlots reads the hash slots of the newest index file, inside the broker's cgroup. A
// broker that has run for a while has them in memory, but on a new mount nearly every send would
// cause a read. The file is read twice, so that the kernel counts its pages as active.
func (s *side) cacheIndexSlots() error {
	files, _ := filepath.Glob(filepath.Join(s.storeDir(), "index", "[0-9]*")) // the pattern is valid
	if len(files) == 0 {
		return fmt.Errorf("%s has no index file", s.storeDir())
	}
	newest := slices.Max(files)
	line := slices.Concat(s.launcher, []string{"head", "-c", fmt.Sprint(indexSlotsBytes), newest, newest})
	return execute(line[0], line[1:]...)
}

// cacheQueueEnds reads the last unit of every queue, whose page is in memory if the queue is
// active. Otherwise the first checkpoint would have to read each page before it could append to it.
func (s *side) cacheQueueEnds() error {
	for n := range storeQueues {
		topic, queue := topicName(n/topicQueues), n%topicQueues
		end, err := s.maxOffset(topic, queue)
		if err != nil {
			return err
		}
		at := (end - 1) * queueUnitBytes
		file := filepath.Join(s.queueDir(topic, queue), fileName(at-at%queueFileBytes))
		if _, err := readAt(file, at%queueFileBytes, queueUnitBytes); err != nil {
			return err
		}
	}
	return nil
}

// maxOffset returns the end of a queue, and an error if the queue is empty.
func (s *side) maxOffset(topic string, queue int) (int64, error) {
	fields := map[string]string{"topic": topic, "queueId": fmt.Sprint(queue)}
	response, err := interop.Call(s.Addr(), int(wire.RequestGetMaxOffset), fields, nil)
	if err != nil {
		return 0, err
	}
	end, _ := strconv.ParseInt(response.ExtFields["offset"], 10, 64)
	if end == 0 {
		return 0, fmt.Errorf("queue %d of %s has no messages: code %d, %s", queue, topic, response.Code, response.Remark)
	}
	return end, nil
}

func readAt(name string, at int64, length int) ([]byte, error) {
	file, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	b := make([]byte, length)
	_, err = file.ReadAt(b, at)
	return b, err
}
