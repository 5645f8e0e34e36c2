package simulation

import (
	"bytes"
	"context"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"peregrine/internal/sysio/memnet"
	servernode "peregrine/node"
	"peregrine/wire"
)

const slaveIP = "10.0.0.5"

// compactAndCopy gives a compaction topic messages that only its own files have, and tries copies
// of that store.
func (g *generator) compactAndCopy() {
	if g.features.has(tier) {
		return
	}
	g.add("create topic=K kind=compaction")
	for range 3 + g.IntN(5) {
		g.add("send topic=K key=k%d", g.IntN(6))
	}
	g.expire()
	if g.IntN(2) == 0 {
		g.add("send topic=K key=k%d", g.IntN(6))
	}
	g.add("corrupt what=copy,copyunit,copyqueue pick=%d then=%s", g.IntN(1000), g.oneOf("0 kill repair"))
	g.add("migrate old=%s incomplete=%s", g.oneOf("0 yes yes"), g.maybe(2))
}

// migrate moves a copy of the store to an empty machine without a controller: that follows it as a
// slave, and is then restarted as the master. With old, the first master does not offer snapshots.
// With incomplete, the slave has the mark that an interrupted snapshot leaves.
func (s *simulation) migrate(st step) {
	if s.tierUsed || !s.stopsForCopy() {
		return
	}
	master := s.copyStore(st, "a slave")
	master.configure("bindAddress="+master.ip, "brokerRole=ASYNC_MASTER", "peregrine.haAllow="+slaveIP, "peregrine.graceMs=0",
		"peregrine.grpcListen=off", "remotingListenPort=0", "slaveReadEnable=true")
	stopMaster := master.serveAlone(false)
	want := master.readAll(nil)
	clear(want.keyed)

	slave := s.copyStore(st, "the role of a new slave")
	slave.ip = slaveIP
	slave.replaceDisk()
	if st.has("incomplete") {
		slave.write("peregrine.incomplete", nil)
	}
	slave.configure(master.settings...)
	slave.configure("bindAddress="+slaveIP, "brokerIP1="+slaveIP, "brokerRole=SLAVE", "brokerId=1", "namesrvAddr="+master.ip+namesrvPort)
	// Such a slave holds a mutex while it waits for the network, which would stop the stock clock.
	stopSlave := slave.serveAlone(st.has("old") && changedRuntime)
	slave.awaitLogOf(master)
	s.settle() // it has yet to apply the deletions in that log

	// A new slave need not copy the old files of the log, but it needs all compacted messages.
	begin := slave.logBegin()
	compacts := slave.cfg.EnableCompaction
	maps.DeleteFunc(want.pulled, func(m *sent, r record) bool { return r.position < begin && !(compacts && m.topic.kind == compaction) })
	slave.expect(want.withoutGaps())
	time.Sleep(5 * time.Second) // for those with gaps
	stopMaster()
	slave.commitWithout(master)
	stopSlave()

	slave.configure("brokerRole=ASYNC_MASTER", "brokerId=0", "namesrvAddr=")
	slave.boot()
	slave.expect(want)
	slave.shutDown()
	s.outcome.Counts["migrations through a slave"]++
}

// commitWithout lets a consumer commit on the slave while its master is down. The master must get
// that offset when it is back.
func (c *storeCopy) commitWithout(master *storeCopy) {
	const topic = "K"
	time.Sleep(3 * time.Second) // until the slave no longer forwards
	commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: auditGroup, Topic: topic, CommitOffset: 1}
	r := c.s.ask(c.addr(), wire.RequestUpdateConsumerOffset, commit, nil)
	if r.code == wire.ResponseTopicNotExist {
		return // not every script has that topic
	}
	if !r.ok() {
		c.s.fail("rejected request", "a slave without its master responds to a commit with code %d", r.code)
	}
	stop := master.serveAlone(false)
	c.waitUntil("its master has the offset that was committed on it", func() bool {
		query := &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: auditGroup, Topic: topic}
		r := c.s.ask(master.addr(), wire.RequestQueryConsumerOffset, query, nil)
		return r.ok() && header[wire.OffsetResponseHeader](c.s, r.Command).Offset == commit.CommitOffset
	})
	stop()
	c.s.outcome.Counts["commits that a slave has passed on"]++
}

// withoutGaps leaves out the topics that may have lost messages while compaction was off.
// A slave cannot know that its master lacks those too, and refers consumers to it.
func (r reading) withoutGaps() reading {
	pulled := maps.Clone(r.pulled)
	maps.DeleteFunc(pulled, func(m *sent, _ record) bool {
		isMissed := func(other *sent) bool { return other.missedCopy != nil }
		return m.topic.kind == compaction && slices.ContainsFunc(m.topic.messages, isMissed)
	})
	return reading{pulled: pulled}
}

// serveAlone runs the serve command until it is ready, and returns what stops it.
func (c *storeCopy) serveAlone(hidesSnapshots bool) (stop func()) {
	p := c.newProcess()
	c.watchDisk(p)
	machine := servernode.Machine{FS: p.disk, Network: p.host, Now: c.millis, IntN: c.random.IntN}
	if hidesSnapshots {
		machine.Network = oldMasters{p.host}
	}
	p.instance = servernode.New(servernode.Options{Machine: &machine, Config: new(*c.cfg), Logger: c.logger})
	exited := make(chan error, 1)
	go func() {
		_, err := p.instance.Run()
		p.instance.Release()
		exited <- err
	}()
	c.waitUntil("it is ready", func() bool {
		if len(exited) > 0 {
			c.fail("no start", "%v", <-exited)
		}
		return c.isReady()
	})
	return func() {
		p.instance.Terminate()
		if err := <-exited; err != nil {
			c.fail("fatal error", "%v", err)
		}
		c.shutDown()
	}
}

func (c *storeCopy) waitUntil(what string, done func() bool) {
	for began := time.Now(); !done(); time.Sleep(200 * time.Millisecond) {
		if time.Since(began) > patience {
			c.fail("no recovery", "after %v, it is not true that %s", patience, what)
		}
	}
}

func (c *storeCopy) awaitLogOf(master *storeCopy) {
	c.waitUntil("it has the master's log", func() bool {
		end := master.logEnd()
		return end != "" && c.logEnd() == end && c.isReady()
	})
}

// logEnd returns "" if the broker does not respond.
func (c *storeCopy) logEnd() string {
	return decoded[wire.KVTable](c.s.ask(c.addr(), wire.RequestGetBrokerRuntimeInfo, nil, nil)).Table["commitLogMaxOffset"]
}

// oldMasters is a network on which a master's runtime information lacks the key that announces
// snapshots, like that of Apache RocketMQ and of release 0.1.0.
type oldMasters struct{ *memnet.Host }

func (h oldMasters) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := h.Host.Dial(ctx, addr)
	if err != nil || !strings.HasSuffix(addr, brokerPort) {
		return conn, err
	}
	return withoutHistory{conn}, nil
}

type withoutHistory struct{ net.Conn }

func (c withoutHistory) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if at := bytes.Index(b[:n], []byte(`"stateHistory"`)); at >= 0 {
		b[at+1] = '_'
	}
	return n, err
}
