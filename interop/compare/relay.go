package main

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"peregrine/interop"
	"peregrine/wire"
)

// startRelay starts `bench relay` in the place of a broker, with its file in the side's store.
func (s *side) startRelay(ctx context.Context) error {
	port, err := interop.FreePort()
	if err != nil {
		return err
	}
	if err := os.MkdirAll(s.storeDir(), 0o755); err != nil {
		return err
	}
	addr := interop.Address(port)
	line := slices.Concat(s.launcher, []string{s.binary, "bench", "relay", "--listen", addr, "--dir", s.storeDir()})
	process, err := interop.StartProcess("the relay", filepath.Join(s.dir, "relay.log"), exec.Command(line[0], line[1:]...), nil)
	if err != nil {
		return err
	}
	s.Broker = &replica{process: process, dir: s.dir, addr: addr}
	s.pid = process.Pid()
	// The relay listens before it has written its file, but answers only afterwards.
	return await(ctx, "the relay's start", proxyStartMax, func() (bool, error) {
		_, err := interop.Call(addr, int(wire.RequestGetBrokerRuntimeInfo), nil, nil)
		return err == nil, checkRunning(process)
	})
}
