//go:build !linux || portable

package netio

import (
	"errors"
	"net"
)

// pollPeerClosed is no event, so only a reset is noticed ahead of the loop.
const pollPeerClosed = 0

// socketQueued is unsupported, so a slow reader shows progress only in the steps of gnet's buffer.
func socketQueued(int) (int, error) { return 0, errors.ErrUnsupported }

// newWaker is unsupported, so loops are woken through gnet.
func newWaker(*Loop) (*waker, net.Conn, error) { return nil, nil, errors.ErrUnsupported }

// watchSocket does nothing, so a paused connection is still read.
func watchSocket(int, int, bool, bool) error { return nil }
