package node

import (
	"context"
	"errors"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/sysio"
)

const (
	// hangMin is the least time for which an event loop may hang before the watchdog ends the
	// process. By then another replica has taken this node's place.
	hangMin = 10 * time.Second
	// hangExitCode is the exit code with which the watchdog ends the process. It equals
	// exit.Network.
	hangExitCode = 6

	hangMessage = "peregrine: an event loop or the whole process hangs; closed all connections, so that clients use another replica. " +
		"Check whether the file system is frozen, and start the node again"
)

// watchLoops ends a replica whose event loop hangs, as one does on a frozen file system. Its
// clients would get no route and no response, and would have no reason to turn to another node.
func (n *Node) watchLoops(ctx context.Context) {
	watchdog, err := sysio.StartWatchdog(hangMessage, hangExitCode)
	if err != nil {
		if !errors.Is(err, errors.ErrUnsupported) {
			n.logger.Warn("cannot watch the event loops; a frozen disk will hold this node's clients", "err", err)
		}
		return
	}
	defer watchdog.Stop()
	loops := n.gateway.Net()
	for loop.Sleep(ctx, time.Second) {
		select {
		case <-loops.Done():
			return
		default:
		}
		// Arm the watchdog only if there are other replicas, since the clients of a lone broker
		// have nowhere to go. While a loop is stalled the watchdog is not reset, and so it fires in
		// the end.
		if n.cfg.Copies().Total > 1 && loops.StuckFor() == 0 {
			watchdog.Reset(max(hangMin, 2*time.Duration(n.live.Get().SyncFlushTimeout)*time.Millisecond))
		}
	}
}
