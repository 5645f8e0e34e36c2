package message

import "time"

// UniqIDGen generates UNIQ_KEY values (MessageClientIDSetter.createUniqID). It is not safe for
// concurrent use; give each goroutine a generator with its own salt.
//
//	bytes    content
//	4 or 16  address
//	2        process id, low 16 bits
//	4        salt; RocketMQ: hash of the class loader
//	4        milliseconds since the start of the month, local time
//	2        counter
//
// The id is the upper-case hex of these: 32 or 56 characters.
type UniqIDGen struct {
	prefix     [UniqIDBytesMax]byte // hex of the parts that never change
	prefixLen  int
	monthStart Millis
	nextMonth  Millis
	sinceMonth uint32 // time field of the last id; monotonic within a month
	counter    uint16
	inThisMs   uint32 // ids generated with that time
}

// NewUniqIDGen returns a generator. salt must differ between generators with the same address and
// pid, including those of earlier processes: in a container the pid may always be 1.
func NewUniqIDGen(host Host, pid int, salt uint32) UniqIDGen {
	var g UniqIDGen
	g.prefixLen = len(appendHex32(appendHex16(host.appendHexAddress(g.prefix[:0]), uint16(pid)), salt))
	return g
}

// Append appends the next id to dst. now may be a cached time. Ids remain unique if the clock
// stalls or steps back, because the time field advances after 65,536 ids.
//
// hot: 0 allocs when dst has capacity.
func (g *UniqIDGen) Append(dst []byte, now Millis) []byte {
	if now >= g.nextMonth {
		g.startMonth(now)
	}
	since := uint32(max(now-g.monthStart, 0))
	switch {
	case since > g.sinceMonth:
		g.sinceMonth = since
		g.inThisMs = 0
	case g.inThisMs == 1<<16:
		g.sinceMonth++
		g.inThisMs = 0
	}
	dst = append(dst, g.prefix[:g.prefixLen]...)
	dst = appendHex16(appendHex32(dst, g.sinceMonth), g.counter)
	g.counter++
	g.inThisMs++
	return dst
}

// startMonth computes the bounds of the month containing now. From day 25 the time field has its
// top bit set, which is fine: Apache RocketMQ decodes it as unsigned.
func (g *UniqIDGen) startMonth(now Millis) {
	t := time.UnixMilli(int64(now))
	start := time.Date(t.Year(), t.Month(), 1, 0, 0, 0, 0, t.Location())
	g.monthStart = Millis(start.UnixMilli())
	g.nextMonth = Millis(start.AddDate(0, 1, 0).UnixMilli())
	g.sinceMonth = 0
	g.inThisMs = 0
}
