package netio

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// The PROXY protocol, with which a load balancer passes on the client's address. Like
// NettyRemotingServer, we detect it on every connection.
const (
	proxyV1Max       = 107 // the longest version 1 header; it also covers the IP addresses of version 2
	proxyV2Signature = "\r\n\r\n\x00\r\nQUIT\n"
	proxyV2Fixed     = 16 // signature, command, family and length
)

// readProxyHeader consumes the header at the start of a connection, if any, and returns the data
// after it.
func (l *Loop) readProxyHeader(c *Conn, data []byte) []byte {
	if len(data) == 0 {
		return nil
	}
	if c.proxyHeader == nil {
		if c.framing = data[0] != 'P' && data[0] != '\r'; c.framing { // a frame starts with 0
			return data
		}
		c.gatherSince = l.srv.clock.Load()
	}
	if c.proxySkip == 0 {
		had := len(c.proxyHeader)
		c.proxyHeader = append(c.proxyHeader, data[:min(len(data), proxyV1Max-had)]...)
		client, size, ok := parseProxyHeader(c.proxyHeader)
		if !ok {
			l.reject(c, [lengthWordBytes]byte(c.proxyHeader))
		}
		if !ok || size == 0 {
			return nil
		}
		c.proxySkip = size - had
		if client.IsValid() {
			l.setClient(c, netip.AddrPortFrom(client.Addr().Unmap(), client.Port()))
		}
	}
	n := min(c.proxySkip, len(data))
	if c.proxySkip -= n; c.proxySkip == 0 {
		c.framing, c.proxyHeader = true, nil
	}
	return data[n:]
}

func (l *Loop) setClient(c *Conn, client netip.AddrPort) {
	c.Remote = client
	if slices.ContainsFunc(l.srv.opts.TrustedProxies, func(p netip.Prefix) bool { return p.Contains(c.Source.Addr()) }) {
		c.Source = client
	}
	if l.srv.opts.Proxied != nil {
		l.srv.opts.Proxied(c)
	}
}

// parseProxyHeader parses up to proxyV1Max bytes. size is the length of the whole header, which may
// exceed len(b), or 0 if more input is needed. client is zero if the header names no IP address.
func parseProxyHeader(b []byte) (client netip.AddrPort, size int, ok bool) {
	switch {
	case len(b) < lengthWordBytes:
		return client, 0, true
	case string(b[:4]) == "PROX":
		return parseProxyV1(b)
	case strings.HasPrefix(proxyV2Signature, string(b[:min(len(b), len(proxyV2Signature))])):
		return parseProxyV2(b)
	}
	return client, 0, false
}

func parseProxyV1(b []byte) (client netip.AddrPort, size int, ok bool) {
	line, _, complete := bytes.Cut(b, []byte("\r\n"))
	if !complete {
		return client, 0, len(b) < proxyV1Max
	}
	f := strings.Split(string(line), " ")
	switch {
	case len(f) < 2 || f[0] != "PROXY":
		return client, 0, false
	case f[1] == "UNKNOWN":
		return client, len(line) + 2, true
	case len(f) != 6 || f[1] != "TCP4" && f[1] != "TCP6":
		return client, 0, false
	}
	var ends [2]netip.AddrPort
	for i := range ends {
		addr, addrErr := netip.ParseAddr(f[2+i])
		port, portErr := strconv.ParseUint(f[4+i], 10, 16)
		if addrErr != nil || portErr != nil || addr.Zone() != "" || addr.Is4() != (f[1] == "TCP4") {
			return client, 0, false
		}
		ends[i] = netip.AddrPortFrom(addr, uint16(port))
	}
	return ends[0], len(line) + 2, true
}

func parseProxyV2(b []byte) (client netip.AddrPort, size int, ok bool) {
	const local, proxied, inet, inet6, unixFamily = 0x20, 0x21, 1, 2, 3
	if len(b) < proxyV2Fixed {
		return client, 0, true
	}
	command, family := b[12], b[13]>>4
	size = proxyV2Fixed + int(binary.BigEndian.Uint16(b[14:]))
	addrBytes := 4
	switch {
	case command == local: // the proxy's own health check
		return client, size, true
	case command != proxied || family > unixFamily:
		return client, 0, false
	case family == inet6:
		addrBytes = 16
	case family != inet:
		return client, size, true
	}
	ports := proxyV2Fixed + 2*addrBytes
	if min(size, len(b)) < ports+4 {
		return client, 0, size >= ports+4
	}
	addr, _ := netip.AddrFromSlice(b[proxyV2Fixed:][:addrBytes])
	return netip.AddrPortFrom(addr, binary.BigEndian.Uint16(b[ports:])), size, true
}
