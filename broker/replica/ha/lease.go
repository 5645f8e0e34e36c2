package ha

import (
	"math"
	"slices"
	"time"

	"peregrine/internal/message"
)

// The lease that a SyncStateSet gives its master
//
// Only a member can succeed the master, and it stops following before it does. So while all members
// follow, the master has no successor, whether or not it reaches a controller.
//
// A report does not say when it was made: a master that thaws after a freeze finds old ones in its
// socket. So the master sends probes with the time on its own clock, and the slave echoes them. The
// lease counts from that time. Apache's slaves answer no probes; see heard.

// unopposed stands for the end of a lease that never expires. A master has such a lease while it is
// the only member of the SyncStateSet, since no other replica can be elected.
const unopposed = math.MaxInt64

// clock returns the monotonic time since the master began, on which leases are measured.
func (m *Master) clock() time.Duration { return time.Since(m.began) }

func (o *Options) probeInterval() time.Duration {
	return min(o.Config.MasterLease()/probesPerLease, probeIntervalMax)
}

// LeaseEnd returns the time until which the master may assume that it has no successor, because all
// members of the SyncStateSet have recently shown that they follow it. It takes no lock, since mu
// can be held by a goroutine that waits for the disk.
func (m *Master) LeaseEnd() time.Time {
	end := m.leaseEnd.Load()
	if end == unopposed {
		return time.Now().Add(m.Config.MasterLease())
	}
	return m.began.Add(time.Duration(end))
}

// renewLease updates the time until which the master may assume that it has no successor. That is
// the earliest time until which a slave that may be in the SyncStateSet is taken to follow. A lease
// that was given is never shortened, which leaves time to ask the controller when a member goes
// away. The caller holds mu.
func (m *Master) renewLease() {
	end := time.Duration(unopposed)
	for _, id := range slices.Concat(m.set.Members, m.set.proposed) {
		if c := m.slave(id); c != nil {
			end = min(end, c.leaseEnd)
		} else if id != m.set.Self {
			end = 0
		}
	}
	given := time.Duration(m.leaseEnd.Load())
	switch {
	case end == unopposed && m.Config.EnableElectUncleanMaster:
		return // any replica can be elected, so being the only member proves nothing
	case given == unopposed:
		given = m.clock() + m.Config.MasterLease()
	}
	m.leaseEnd.Store(int64(max(given, end)))
}

func (c *sender) appendProbeIfDue(buf []byte, now time.Time) []byte {
	if !c.echoes || now.Sub(c.probed) < c.m.probeInterval()/2 {
		return buf
	}
	c.probed = now
	p := c.m.protocol()
	buf = append(buf, make([]byte, p.headerBytes())...)
	p.putHeader(buf[len(buf)-p.headerBytes():], header{offset: probeOffset, confirm: message.PhyOffset(now.Sub(c.m.began))})
	return buf
}

// echo answers a probe of the master by sending its token back, which shows that this slave still
// follows.
func (s *stream) echo(token int64) error {
	s.probed = true
	s.scratch = appendEcho(s.scratch[:0], token)
	_ = s.conn.SetWriteDeadline(time.Now().Add(s.silenceMax()))
	_, err := s.conn.Write(s.scratch)
	return err
}

// echoed handles a slave's answer to the probe that was sent at the time in token. The slave is
// then taken to follow for one lease from that time.
func (c *sender) echoed(token int64) {
	m := c.m
	m.mu.Lock()
	defer m.mu.Unlock()
	c.leaseEnd = min(time.Duration(token), m.clock()) + m.Config.MasterLease()
	m.renewLease()
}

// heard extends the master's lease after a report of a slave that answers no probes, as those of
// Apache RocketMQ do not. An idle slave reports only every haSendHeartbeatInterval, so a report has
// to count for that long, and from its arrival.
func (c *sender) heard() {
	m := c.m
	valid := max(m.Config.MasterLease(), message.Millis(m.Config.HaSendHeartbeatInterval).Duration()+reportSlack)
	now := time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	// Count the report only if it follows the previous report soon enough. After a longer gap, it
	// may have waited in the socket while this process was frozen, and would not prove that the
	// slave still follows.
	fresh := now.Sub(c.reportedAt) <= valid
	c.reportedAt = now
	end := now.Sub(m.began) + valid
	if fresh && end-c.leaseEnd >= m.probeInterval() { // under load, most reports change nothing
		c.leaseEnd = end
		m.renewLease()
	}
}
