//go:build integration

package netio

import (
	"runtime/debug"
	"strings"
	"testing"
)

func TestForeignProtocolsLeaveMemoryFlat(t *testing.T) {
	s := startServer(t, &scripted{}, nil)
	try := func(n int) {
		for i := range n {
			f := foreign[i%len(foreign)]
			c := dialQuiet(t, s.addr)
			_, _ = c.Write([]byte(f.bytes))
			c.expectClosedOrReset()
			c.reset()
		}
	}
	try(1000)
	debug.FreeOSMemory()
	before := rssAnonKB(t)
	try(10_000)
	debug.FreeOSMemory()
	if grown := rssAnonKB(t) - before; grown > 10<<10 {
		t.Errorf("anonymous memory grew by %d KiB", grown)
	}
	if lines := strings.Count(s.log.String(), "\n"); lines > 3*len(foreign) {
		t.Errorf("%d log lines", lines)
	}
	if s.Stats().Connections != 0 {
		t.Errorf("%d connections left", s.Stats().Connections)
	}
}
