package message

import (
	"encoding/binary"
	"net/netip"
)

// Host is an address as stored in records: 4 or 16 bytes and a 32-bit port. It is comparable, and
// its zero value encodes as 0.0.0.0:0.
type Host struct {
	IP    [16]byte // the first IPLen bytes are used, the rest is zero
	IPLen uint8    // 4 or 16; anything but 16 counts as 4
	Port  int32
}

// HostOf converts ap. An IPv4-mapped IPv6 address becomes IPv4, because clients up to 4.9 cannot
// read IPv6 hosts; a zone is dropped. An invalid ap gives the zero address with ap's port.
func HostOf(ap netip.AddrPort) Host {
	h := Host{IPLen: 4, Port: int32(ap.Port())}
	addr := ap.Addr().Unmap()
	switch {
	case addr.Is4():
		ip := addr.As4()
		copy(h.IP[:], ip[:])
	case addr.Is6():
		h.IP = addr.As16()
		h.IPLen = 16
	}
	return h
}

// AddrPort is the inverse of HostOf. An out-of-range port from a corrupt record is truncated to 16
// bits.
func (h Host) AddrPort() netip.AddrPort {
	if h.IPLen == 16 {
		return netip.AddrPortFrom(netip.AddrFrom16(h.IP), uint16(h.Port))
	}
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte(h.IP[:4])), uint16(h.Port))
}

// String returns "address:port", with brackets around IPv6 addresses.
func (h Host) String() string { return h.AddrPort().String() }

// Size returns the encoded size in bytes: 8 or 20.
func (h *Host) Size() int {
	if h.IPLen == 16 {
		return 20
	}
	return 8
}

func (h *Host) addressBytes() int {
	if h.IPLen == 16 {
		return 16
	}
	return 4
}

// put encodes h at dst[at:] and returns the next offset.
func (h *Host) put(dst []byte, at int) int {
	n := 4
	if h.IPLen == 16 {
		n = 16
		*(*[16]byte)(dst[at:]) = h.IP
	} else {
		*(*[4]byte)(dst[at:]) = [4]byte(h.IP[:]) // a fixed-size copy avoids a call to memmove
	}
	binary.BigEndian.PutUint32(dst[at+n:], uint32(h.Port))
	return at + n + 4
}

// get decodes a host with an n-byte address at src[at:] and returns the next offset.
func (h *Host) get(src []byte, at, n int) int {
	if n == 16 {
		h.IP = [16]byte(src[at:])
	} else {
		h.IP = [16]byte{}
		*(*[4]byte)(h.IP[:]) = [4]byte(src[at:])
	}
	h.IPLen = uint8(n)
	h.Port = int32(binary.BigEndian.Uint32(src[at+n:]))
	return at + n + 4
}
