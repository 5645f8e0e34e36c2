package console

import (
	"net/http"
	"time"

	"peregrine/broker/ha"
	"peregrine/flush"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/perf"
)

type overview struct {
	Time      int64          `json:"time"`
	Started   int64          `json:"started"`
	Version   string         `json:"version"`
	Cluster   string         `json:"cluster"`
	Broker    string         `json:"broker"`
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

	Replication replication          `json:"replication"`
	Log         logOffsets           `json:"log"`
	Latencies   map[string]histogram `json:"latencies"`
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

// histogram has one more count than bounds, which are in seconds. The counts are not cumulative.
type histogram struct {
	Bounds []float64 `json:"bounds"`
	Counts []uint64  `json:"counts"`
}

// Overview serves the broker's identity, totals, log offsets and latency histograms.
func (c *Console) Overview(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		dispatched := r.broker.Dispatched() // first, so that it is not ahead of the appended offset
		s, cfg := r.broker.Stats(), r.view.Config()
		var syncs histogram
		for i, n := range s.Flush.Buckets {
			syncs.Counts = append(syncs.Counts, uint64(n))
			if i < flush.BucketCount-1 {
				syncs.Bounds = append(syncs.Bounds, float64(flush.BucketUpperNs(i))/1e9)
			}
		}
		stage := func(t *stagetime.Times) histogram { return histogram{stagetime.Bounds(), t.Buckets[:]} }
		return overview{
			Time: time.Now().UnixMilli(), Started: c.started.UnixMilli(), Version: c.o.Version, State: c.o.Ready(),
			Cluster: cfg.BrokerClusterName, Broker: cfg.BrokerName, FlushMode: cfg.FlushDiskType,
			MessagesIn: s.Sent, MessagesOut: s.Pulled + s.Pops.Delivered, BytesIn: s.SentBytes, Rejected: s.SendFailed,
			DeadLetters:         s.DeadLetters + s.Pops.DeadLettered,
			RemotingConnections: max(s.Network.Connections-int64(s.Gateway.GRPCConnections), 0), GRPCConnections: s.Gateway.GRPCConnections,
			DiskUsedPercent: s.Retention.UsedPercent, Replication: replicationOf(&s.Replication),
			Log: logOffsets{Start: s.MinPhy, Appended: s.Wrote, Dispatched: dispatched, Flushed: s.Flushed,
				OldestStored: max(s.OldestStored, 0)},
			Latencies: map[string]histogram{
				"append": stage(&s.AppendTimes), "sync": syncs, "syncWait": stage(&s.SyncWaits), "controlWait": stage(&s.ControlWaits),
			},
		}, nil
	})
}
