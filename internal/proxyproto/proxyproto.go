// Package proxyproto parses the PROXY protocol, versions 1 and 2, with which a load balancer passes
// on the client's address. Like NettyRemotingServer, every listener detects it by itself.
package proxyproto

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"strconv"
	"strings"
)

const (
	// ParseMax is the longest version 1 header. It also covers the IP addresses of version 2.
	ParseMax = 107

	v2Signature = "\r\n\r\n\x00\r\nQUIT\n"
	v2Fixed     = 16 // signature, command, family and length
)

// Parse parses up to ParseMax bytes. size is the length of the whole header, which may
// exceed len(b), or 0 if more input is needed. client is zero if the header names no IP address.
func Parse(b []byte) (client netip.AddrPort, size int, ok bool) {
	switch {
	case len(b) < len("PROX"):
		return client, 0, true
	case string(b[:4]) == "PROX":
		return parseV1(b)
	case strings.HasPrefix(v2Signature, string(b[:min(len(b), len(v2Signature))])):
		return parseV2(b)
	}
	return client, 0, false
}

func parseV1(b []byte) (client netip.AddrPort, size int, ok bool) {
	line, _, complete := bytes.Cut(b, []byte("\r\n"))
	if !complete {
		return client, 0, len(b) < ParseMax
	}
	f := strings.Split(string(line), " ")
	switch {
	case len(f) < 2 || f[0] != "PROXY":
		return client, 0, false
	case f[1] == "UNKNOWN":
		return client, len(line) + 2, true
	case len(f) != 6 || (f[1] != "TCP4" && f[1] != "TCP6"):
		return client, 0, false
	}
	var ends [2]netip.AddrPort
	for i := range ends {
		addr, addrErr := netip.ParseAddr(f[2+i])
		port, portErr := strconv.ParseUint(f[4+i], 10, 16)
		isMalformed := addrErr != nil || portErr != nil || addr.Zone() != ""
		if isMalformed || addr.Is4() != (f[1] == "TCP4") {
			return client, 0, false
		}
		ends[i] = netip.AddrPortFrom(addr, uint16(port))
	}
	return ends[0], len(line) + 2, true
}

func parseV2(b []byte) (client netip.AddrPort, size int, ok bool) {
	const (
		local      = 0x20
		proxied    = 0x21
		inet       = 1
		inet6      = 2
		unixFamily = 3
	)
	if len(b) < v2Fixed {
		return client, 0, true
	}
	command, family := b[12], b[13]>>4
	size = v2Fixed + int(binary.BigEndian.Uint16(b[14:]))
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
	ports := v2Fixed + 2*addrBytes
	if min(size, len(b)) < ports+4 {
		return client, 0, size >= ports+4
	}
	addr, _ := netip.AddrFromSlice(b[v2Fixed:][:addrBytes])
	return netip.AddrPortFrom(addr, binary.BigEndian.Uint16(b[ports:])), size, true
}
