package tlsconfig

import "time"

const (
	// handshakesMax bounds the unfinished handshakes of all ports together, in each pool.
	handshakesMax = 1024
	// handshakeBytesMax bounds the input of one handshake. A client's certificate chain takes a few
	// KiB.
	handshakeBytesMax = 64 << 10
	// handshakeTimeout is counted from the first byte.
	handshakeTimeout = 10 * time.Second
	// identitiesMax bounds the identities that one handshake offers, since each can be a guess of
	// the secret. A node has one per authority in its trust file, and up to two secrets.
	identitiesMax = 8
	// reloadInterval is the minimum time between two checks of the certificate files.
	reloadInterval = time.Second
)
