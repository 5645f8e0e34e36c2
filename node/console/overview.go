package console

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"peregrine/admin"
	"peregrine/broker/monitor"
	"peregrine/broker/replica/ha"
	"peregrine/internal/message"
	"peregrine/internal/stalls"
	"peregrine/perf"
)

type overview struct {
	Time      int64          `json:"time"`
	Started   int64          `json:"started"`
	Version   string         `json:"version"`
	Cluster   string         `json:"cluster"`
	Broker    string         `json:"broker"`
	Addr      string         `json:"addr"`
	FlushMode string         `json:"flushMode"`
	State     perf.Readiness `json:"state"`

	MessagesIn  uint64 `json:"messagesIn"`
	MessagesOut uint64 `json:"messagesOut"`
	BytesIn     uint64 `json:"bytesIn"`
	Rejected    uint64 `json:"rejected"`
	DeadLetters uint64 `json:"deadLetters"`

	RemotingConnections int64 `json:"remotingConnections"`
	GRPCConnections     int   `json:"grpcConnections"`
	DiskUsedPercent     int   `json:"diskUsedPercent"` // -1 if unknown
	// Hold says who holds so much of the log that the operator should know.
	Hold string `json:"hold,omitempty"`

	Replication replication   `json:"replication"`
	Log         logOffsets    `json:"log"`
	Samples     array[sample] `json:"samples"`
	// Stalls are those of the time that the charts cover. Only a request for samples gets them.
	Stalls array[stalls.Stall] `json:"stalls,omitempty"`
	// LongestStalls are those of the last hour, the longest first. They come with Stalls.
	LongestStalls array[stalls.Stall] `json:"longestStalls,omitempty"`
}

// replication has the counts of a master, whose lag is that of its slowest connected slave.
type replication struct {
	Master   bool  `json:"master"`
	InSync   int   `json:"inSync"`
	Expected int   `json:"expected"`
	Slaves   int   `json:"slaves"`
	LagBytes int64 `json:"lagBytes"`
}

func replicationOf(s *ha.Status) replication {
	r := replication{Master: s.Master != nil, Expected: s.Expected}
	if r.Master {
		r.InSync = s.Master.InSync
		r.Slaves = len(s.Master.Slaves)
		for _, slave := range s.Master.Slaves {
			r.LagBytes = max(r.LagBytes, slave.LagBytes)
		}
	}
	return r
}

type logOffsets struct {
	Start        message.PhyOffset `json:"start"`
	Appended     message.PhyOffset `json:"appended"`
	Dispatched   message.PhyOffset `json:"dispatched"`
	Flushed      message.PhyOffset `json:"flushed"`
	OldestStored message.Millis    `json:"oldestStored"` // 0 if the log is empty
}

var overviewView = view[overview]{"overview", func(l *local) part[overview] {
	// The figures of a node add up all its users, so a tenant gets only the node's identity.
	if !l.rights.cluster {
		return part[overview]{Items: []overview{l.identity()}}
	}
	// Read this before Stats, so that it cannot be ahead of the appended offset.
	dispatched := l.broker.Dispatched()
	s, cfg := l.broker.Stats(), l.view.Config()
	since, err := strconv.ParseInt(l.query.Get("since"), 10, 64)
	if err != nil {
		since = math.MaxInt64
	}
	o := l.identity()
	o.Version = l.console.o.Version
	o.Started = l.console.started.UnixMilli()
	o.FlushMode = cfg.FlushDiskType
	o.MessagesIn = s.Sent
	o.MessagesOut = delivered(&s)
	o.BytesIn = s.SentBytes
	o.Rejected = s.SendFailed
	o.DeadLetters = s.DeadLetters + s.Pops.DeadLettered
	o.RemotingConnections = max(s.Network.Connections-int64(s.Gateway.GRPCConnections), 0)
	o.GRPCConnections = s.Gateway.GRPCConnections
	o.DiskUsedPercent = s.Retention.UsedPercent
	if hold := s.Retention.NotableHold(); hold.NeedsAttention() {
		o.Hold = monitor.Describe(hold)
	}
	o.Replication = replicationOf(&s.Replication)
	o.Log = logOffsets{Start: s.MinPhy, Appended: s.Wrote, Dispatched: dispatched, Flushed: s.Flushed, OldestStored: max(s.OldestStored, 0)}
	o.Samples = l.console.history.since(since)
	if since != math.MaxInt64 {
		hour := l.broker.Stalls().From(o.Time - time.Hour.Milliseconds())
		o.LongestStalls = hour.Longest[:min(len(hour.Longest), stallsShownMax)]
		o.Stalls = hour.From(o.Time - (samplesMax * sampleInterval).Milliseconds()).Recent
	}
	return part[overview]{Items: []overview{o}}
}}

// identity returns what a route or /readyz tells everyone about this node.
func (l *local) identity() overview {
	return overview{Time: time.Now().UnixMilli(), State: l.console.o.Ready(), Cluster: l.view.Config().BrokerClusterName, Broker: l.name,
		Addr: l.broker.Gateway().Addr(), DiskUsedPercent: -1, Samples: []sample{}}
}

// Overview serves the identity, totals, log offsets and samples of this node or of another.
func Overview(r *Request) (any, error) {
	node := r.self
	// Accept only a registered address, so that the parameter cannot make the console dial any
	// other host.
	if addr := r.query.Get("node"); addr != "" {
		nodes := r.nodes()
		at := slices.IndexFunc(nodes, func(n admin.Node) bool { return n.Addr == addr })
		if at < 0 {
			return nil, r.unregistered(addr)
		}
		node = nodes[at]
	}
	readOnly := ""
	if err := r.console.o.MayChange(r.Request); err != nil {
		readOnly = err.Error()
	}
	state, err := r.overviewOf(node)
	if err == nil && r.query.Get("node") == "" && r.query.Has("master") {
		state = r.preferMaster(state)
	}
	return struct {
		*overview
		User     string `json:"user"`
		ReadOnly string `json:"readOnly"` // why changes are refused, or ""
		Tenant   bool   `json:"tenant"`   // the user sees only its own topics and groups
	}{state, r.user, readOnly, !r.rights.cluster}, err
}

// unregistered returns the error for an address that no name server lists. A node leaves that list
// as soon as it dies, so the address may well be right.
func (r *Request) unregistered(addr string) error {
	if r.rights.cluster {
		for _, node := range r.listNodes().Replicas {
			if node.Addr == addr && node.Down {
				return fmt.Errorf("node %s of %s is down", addr, node.Broker)
			}
		}
	}
	return notFound("no node is registered at %.255q", addr)
}

// preferMaster replaces the overview of a slave, which counts no messages, by that of its master.
// A slave that is not ready keeps its overview, so that the page shows its problem.
func (r *Request) preferMaster(own *overview) *overview {
	if own.Replication.Master || !own.State.Ready || !r.rights.cluster {
		return own
	}
	for _, node := range r.nodes() {
		if node.Broker == own.Broker && node.ID == 0 {
			// If the master does not respond, keep the slave's overview. The header of the page
			// reports a master that is down.
			master, _ := r.overviewOf(node)
			return cmp.Or(master, own)
		}
	}
	return own
}
