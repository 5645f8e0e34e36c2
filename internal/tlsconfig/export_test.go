package tlsconfig

const HandshakesMax, HandshakeTimeout, ReloadInterval = handshakesMax, handshakeTimeout, reloadInterval
