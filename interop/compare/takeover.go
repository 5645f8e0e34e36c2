package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

// takeoverMax is long enough for a build that reads the whole log before it serves.
const takeoverMax = 30 * time.Minute

// runApacheOn turns a store that peregrine has filled into a store that Apache has left. Apache
// appends to every queue and writes its checkpoint, and the files that only peregrine has are gone.
func (o *options) runApacheOn(ctx context.Context, image string) error {
	s := &side{name: "filler"}
	return o.changeImage(ctx, s, image, func() error {
		own, err := filepath.Glob(filepath.Join(s.storeDir(), "peregrine.*"))
		for _, path := range own {
			err = errors.Join(err, os.RemoveAll(path))
		}
		for n := 0; n < storeQueues && err == nil; n++ {
			err = await(ctx, "a send to Apache", drainMax, func() (bool, error) {
				return sendOnce(s.Addr(), n/topicQueues, n%topicQueues) == nil, nil
			})
		}
		return err
	})
}

func sendOnce(addr string, topic, queue int) error {
	conn, err := client.Dial(addr, wire.EncodingBinary, drainMax)
	if err != nil {
		return err
	}
	defer conn.Close()
	header := interop.SendHeader(topicName(topic), int32(queue), string(message.AppendProperty(nil, message.PropertyUniqKey, rand.Text())))
	response, err := conn.Do(client.Send(header, make([]byte, bodyBytes)), drainMax)
	if err != nil {
		return err
	}
	return client.Check(wire.RequestSendMessageV2, response)
}

// measureTakeover starts a broker, with an empty page cache, on the store that Apache has left,
// and measures the time until the broker has acknowledged a send.
func (c *comparison) measureTakeover(ctx context.Context, s *side) (m sample, err error) {
	defer s.stop()
	if err := s.createDir(&c.options, volumeTakeover); err != nil {
		return m, err
	}
	if err := s.mountFullStore(ctx, &c.options); err != nil {
		return m, err
	}
	before, err := s.served()
	if err := errors.Join(err, s.volume.limit(standard)); err != nil {
		return m, err
	}
	defer s.volume.limit(unlimited) // limits would only slow the cleanup down
	if m.downtime, err = s.timeStart(ctx, &c.options); err != nil {
		return m, err
	}
	after, err := s.served()
	m.setServed(before, after, m.downtime)
	return m, err
}

// timeStart starts a broker, and returns the seconds until the broker has acknowledged a send.
func (s *side) timeStart(ctx context.Context, o *options) (float64, error) {
	process, addr, err := s.launch(o)
	if err != nil {
		return 0, err
	}
	s.pid = process.Pid()
	s.later(func() error { return process.Stop(syscall.SIGKILL, drainMax) })
	began := time.Now()
	for sendOnce(addr, 0, 0) != nil {
		if err := errors.Join(ctx.Err(), checkRunning(process)); err != nil {
			return 0, err
		}
		if time.Since(began) > takeoverMax {
			return 0, fmt.Errorf("no send was acknowledged within %v\n%s", takeoverMax, interop.LogTail(process.LogFile))
		}
		// The pauses are short at first, because peregrine starts within a few pollIntervals.
		time.Sleep(min(time.Millisecond+time.Since(began)/100, pollInterval))
	}
	return time.Since(began).Seconds(), nil
}

// launch starts a broker without waiting for it. No name server is started, because the name
// servers keep running while a broker is replaced.
func (s *side) launch(o *options) (p *interop.Process, addr string, err error) {
	if s.isApache() {
		apache, err := s.apacheOptions(o.heap)
		if err != nil {
			return nil, "", err
		}
		return interop.StartApacheReplica(apache)
	}
	binary, pathErr := filepath.Abs(s.binary)
	ports, err := interop.NewBrokerPorts()
	if err := errors.Join(pathErr, err); err != nil {
		return nil, "", err
	}
	broker := &interop.Peregrine{Ports: ports,
		Options: interop.PeregrineOptions{Binary: binary, Dir: s.dir, Settings: s.setup.settings(), Launcher: s.launcher}}
	p, err = interop.StartProcess(s.name, filepath.Join(s.dir, "peregrine.log"), broker.Command(), nil)
	return p, broker.Addr(), err
}
