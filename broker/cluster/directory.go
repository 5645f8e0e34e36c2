package cluster

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
	"peregrine/wire/client"
)

// ViewAgeMax is how long the name server's list of brokers is normally reused.
const ViewAgeMax = 2 * time.Second

// AbsenceMax is how long a broker name still counts after the name server has last listed its
// master. It may be in an election, or the name server may have restarted, and message groups must
// not move to another broker for that. Brokers register every 30 s.
const AbsenceMax = 35 * time.Second

const (
	brokersMax   = 256
	addrBytesMax = 255
	// checkInterval is how long a broker's gRPC address is reused.
	checkInterval = 30 * time.Second
)

// Directory finds the other broker names. The name server lists their replicas, and each peregrine
// broker reports its gRPC address in GET_BROKER_RUNTIME_INFO. It is safe for concurrent use.
type Directory struct {
	*Client
	self   string
	logger *slog.Logger

	refreshing loop.Mutex // guards the rest; held during requests
	view       View
	known      map[string]Broker // also those that have only had slaves for AbsenceMax
}

// View is what a Directory knew at some time. It must not be modified.
type View struct {
	Brokers map[string]Broker // by name, without our own; nil until a name server has responded
	Asked   time.Time         // when the name server was asked, even if in vain
	IsStale bool              // no name server responded then
	done    time.Time
}

// Broker is another broker name.
type Broker struct {
	Master string // its Remoting address as last listed, or ""
	// Peregrine is false for Apache RocketMQ, and until one of the replicas has responded.
	Peregrine bool
	GRPCAddr  string // as advertised; empty if it has no gRPC port

	// Silent means that no replica has ever responded, so that its gRPC address may be any.
	Silent bool

	replica  string // the address of the replica that gets our requests
	checked  time.Time
	isAbsent bool      // missing from the name server's latest list
	listed   time.Time // when it last had a master, or was first seen
}

// IsApache reports whether the broker has responded, and is not peregrine.
func (b Broker) IsApache() bool { return !b.Peregrine && !b.checked.IsZero() }

// NewDirectory returns a directory that leaves out the broker name self, which may be empty.
func NewDirectory(c *Client, self string, logger *slog.Logger) *Directory {
	return &Directory{Client: c, self: self, logger: logger}
}

// View asks the name server and the brokers, unless that was done within ageMax. If no name server
// responds, it returns the last known brokers.
func (d *Directory) View(ageMax time.Duration) View {
	d.refreshing.Lock()
	defer d.refreshing.Unlock()
	if time.Since(d.view.done) < ageMax {
		return d.view
	}
	d.view.Asked = time.Now()
	info, err := d.Brokers()
	d.view.IsStale = err != nil
	if err != nil {
		d.logger.Warn("cannot list the other brokers", "err", err)
	} else {
		d.update(info.BrokerAddrTable)
	}
	d.view.done = time.Now()
	return d.view
}

func (d *Directory) update(listed map[string]wire.BrokerData) {
	delete(listed, d.self)
	names := slices.Collect(maps.Keys(listed))
	for name, b := range d.known {
		if _, isListed := listed[name]; !isListed && time.Since(b.listed) < AbsenceMax {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	if len(names) > brokersMax {
		d.logger.Warn("too many broker names; requests are not forwarded to the last ones", "limit", brokersMax, "from", names[brokersMax])
	}
	found := make([]Broker, min(len(names), brokersMax))
	var checks sync.WaitGroup
	for i := range found {
		b := &found[i]
		*b = d.known[names[i]]
		addrs := listed[names[i]].BrokerAddrs
		b.isAbsent = len(addrs) == 0
		if !b.isAbsent && b.relist(addrs) {
			checks.Go(func() { d.check(b) })
		}
	}
	checks.Wait()

	d.known = map[string]Broker{}
	d.view.Brokers = map[string]Broker{}
	var inUse []string
	for i, b := range found {
		d.known[names[i]] = b
		if time.Since(b.listed) < AbsenceMax {
			d.view.Brokers[names[i]] = b
		}
		if b.Peregrine {
			inUse = append(inUse, b.replica)
		}
	}
	d.Retain(inUse)
}

// relist takes the addresses of the replicas by id, and reports whether one must be asked.
func (b *Broker) relist(addrs map[int64]string) (needsCheck bool) {
	b.Silent = b.Silent || b.listed.IsZero()
	if addrs[0] != "" || b.listed.IsZero() {
		b.Master = addrs[0]
		b.listed = time.Now()
	}
	if first := addrs[slices.Min(slices.Collect(maps.Keys(addrs)))]; first != b.replica {
		b.replica = first
		b.checked = time.Time{}
	}
	return time.Since(b.checked) >= checkInterval
}

// check updates a broker's gRPC address. It keeps the old one if the broker does not respond.
func (d *Directory) check(b *Broker) {
	var info wire.KVTable
	err := d.Call(b.replica, wire.RequestGetBrokerRuntimeInfo, nil, &info)
	response, responded := errors.AsType[*client.ResponseError](err)
	if err == nil || responded || errors.Is(err, tlsconfig.ErrNotNode) {
		b.Silent = false
	}
	// peregrine never denies a request from a node with an identity. So a denial comes from Apache
	// RocketMQ, to which we send no signature.
	isApache := d.hasIdentity && responded && response.Code == wire.ResponseNoPermission
	if err != nil && !isApache {
		d.logger.Warn("cannot get the gRPC address of another broker", "broker", b.replica, "err", err,
			"hint", "gRPC clients miss its queues meanwhile; with access control, all brokers need the same peregrine.clusterSecret")
		return
	}
	b.GRPCAddr, b.Peregrine = info.Table[wire.RuntimeGRPCAddr]
	if len(b.GRPCAddr) > addrBytesMax || b.GRPCAddr == wire.RuntimeGRPCOff {
		b.GRPCAddr = ""
	}
	b.checked = time.Now()
}

// HasOtherPorts reports whether another running broker has a gRPC port.
func (v View) HasOtherPorts() bool {
	for _, b := range v.Brokers {
		if b.GRPCAddr != "" && !b.isAbsent {
			return true
		}
	}
	return false
}

// Endpoints returns a new map with the gRPC address of each other peregrine broker, given that of
// this one. Those without a gRPC port get the lowest address of the cluster. All brokers must agree
// on it, or the messages of one group would take different ways.
func (v View) Endpoints(own string) map[string]string {
	lowest := own
	for _, b := range v.Brokers {
		servesGRPC := b.GRPCAddr != "" && !b.isAbsent
		if servesGRPC && (lowest == "" || b.GRPCAddr < lowest) {
			lowest = b.GRPCAddr
		}
	}
	endpoints := map[string]string{}
	for name, b := range v.Brokers {
		if b.Peregrine {
			endpoints[name] = cmp.Or(b.GRPCAddr, lowest)
		}
	}
	return endpoints
}

// TopicConfig returns the settings of a topic on another broker.
func (d *Directory) TopicConfig(b Broker, topic string) (*wire.TopicConfig, error) {
	var config wire.TopicConfig
	if err := d.Call(b.replica, wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, &config); err != nil {
		return nil, err
	}
	return &config, nil
}

// OthersWith returns the names of the other peregrine brokers that have queues of a topic. If no
// name server responds, it returns all other peregrine brokers.
func (d *Directory) OthersWith(topic string) (names []string) {
	others := d.View(ViewAgeMax).Endpoints("")
	if len(others) == 0 {
		return nil
	}
	route, err := d.Route(topic)
	for name := range others {
		if err != nil || slices.ContainsFunc(route.QueueDatas, func(q wire.QueueData) bool { return q.BrokerName == name }) {
			names = append(names, name)
		}
	}
	return names
}

// HasMessage reports whether the master of another broker name has a message for a group's next
// pop (NotificationProcessor). Without a message it waits for h.PollTime, or until ctx ends.
func (d *Directory) HasMessage(ctx context.Context, broker string, h wire.NotificationRequestHeader) (bool, error) {
	conn, err := d.pool.Get(ctx, d.View(ViewAgeMax).Brokers[broker].Master)
	if err != nil {
		return false, err
	}
	var answer wire.NotificationResponseHeader
	response, err := conn.Call(ctx, wire.RequestNotification, h, nil)
	if err == nil {
		err = wire.DecodeHeader(response, &answer)
	}
	return answer.HasMsg, err
}
