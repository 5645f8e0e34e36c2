package commands

import (
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"peregrine/admin"
	"peregrine/admin/admintest"
	"peregrine/internal/sysio/memnet"
	"peregrine/wire"
)

// Addresses in a fakeCluster. One server is both the name server and the only controller.
const (
	directoryAddr = "10.0.0.100:9876"
	addr1         = "10.0.0.1:10911"
	addr2         = "10.0.0.2:10911"
	addr3         = "10.0.0.3:10911"
)

// pauseKey is the setting with which a migration pauses a broker.
const pauseKey = "startAcceptSendRequestTimeStamp"

// fakeCluster is a set of admintest servers that respond from fields which a test can set. The
// procedures derive each step from what the brokers report, so a test can put them into any state,
// also a state that lasts for only a moment in a real cluster. Nothing is replicated: a slave has
// what the test has given to it. The suites in interop run the procedures against real brokers.
type fakeCluster struct {
	t       *testing.T
	network memnet.Network

	// mu guards the remaining fields and the brokers while a command runs. The hooks and the
	// operator's actions are called with mu held.
	mu      sync.Mutex
	brokers []*fakeBroker
	epochs  map[string]int32 // the master epoch of each broker name that the controller knows
	// changes lists, in order, what the command and the operator have changed.
	changes []string
	// operator has what a person does when the command prints a line that contains the key.
	operator map[string]func()
	// beforeReply, if set, is called for each request once it has been served. It may replace the
	// reply, or change the cluster between two requests.
	beforeReply func(addr string, code wire.RequestCode, reply *wire.Reply)
	// progress is called after each change and each line of output.
	progress func()
}

// fakeBroker is one replica of a broker name.
type fakeBroker struct {
	name, addr string
	id         int64
	host       *memnet.Host // nil while the broker is stopped

	isMaster, isOutOfSync, isUnregistered bool
	replicationError                      string
	logEnd                                int64
	epochs                                []wire.EpochEntry

	settings, info map[string]string
	topics         map[string]wire.TopicConfig
	staticTopics   map[string]wire.QueueMapping
	groups         map[string]wire.SubscriptionGroupConfig
	users          []wire.UserInfo
	acls           []wire.ACLInfo
	queueEnd       int64    // of queue 0 of every topic
	readers        []string // the groups that consume every topic
	committed      int64    // the offset of group G in queue 0 of topic T
	stage          wire.Retirement
	backlog        wire.Backlog
}

func newFakeCluster(t *testing.T) *fakeCluster {
	c := &fakeCluster{t: t, epochs: map[string]int32{}, operator: map[string]func(){}, progress: func() {}}
	c.listen(directoryAddr, c.directoryReply)
	return c
}

// add starts a slave that has topic T with 10 messages, of which group G has consumed 7.
func (c *fakeCluster) add(name, addr string) *fakeBroker {
	b := &fakeBroker{
		name: name, addr: addr, id: int64(len(c.brokers) + 1),
		logEnd: 1000, queueEnd: 10, committed: 7, readers: []string{"G"},
		settings: map[string]string{"brokerPermission": "6"},
		info:     map[string]string{"stateHistory": "1"}, // only peregrine reports this statistic
		topics:   map[string]wire.TopicConfig{"T": topicT("")},
		groups:   map[string]wire.SubscriptionGroupConfig{"G": {GroupName: "G"}},
	}
	c.brokers = append(c.brokers, b)
	c.start(b)
	return b
}

// topicT returns a readable and writable topic with an attribute such as "message.type=FIFO".
func topicT(attribute string) wire.TopicConfig {
	return wire.TopicConfig{TopicName: "T", Perm: admin.PermBits, ReadQueueNums: 1, WriteQueueNums: 1,
		Attributes: admin.ParseSettings([]byte(attribute))}
}

// useController puts all brokers under the controller, which has elected so many masters for each.
func (c *fakeCluster) useController(epoch int32) {
	for _, b := range c.brokers {
		b.settings["enableControllerMode"] = "true"
		b.settings["controllerAddr"] = directoryAddr
		c.epochs[b.name] = epoch
	}
}

func (c *fakeCluster) start(b *fakeBroker) {
	if b.host == nil {
		b.host = c.listen(b.addr, func(request *wire.Command) wire.Reply { return c.brokerReply(b, request) })
	}
}

func (b *fakeBroker) stop() {
	if b.host != nil {
		b.host.Close()
		b.host = nil
	}
}

func (c *fakeCluster) listen(addr string, respond func(*wire.Command) wire.Reply) *memnet.Host {
	ip, _, _ := net.SplitHostPort(addr)
	host := c.network.Host(ip)
	c.t.Cleanup(host.Close)
	listener, err := host.Listen(addr)
	if err != nil {
		c.t.Fatal(err)
	}
	admintest.Serve(c.t, listener, nil).SetRespond(func(request *wire.Command, reply *wire.Reply) {
		c.mu.Lock()
		defer c.mu.Unlock()
		*reply = respond(request)
		if c.beforeReply != nil {
			c.beforeReply(addr, wire.RequestCode(request.Code), reply)
		}
	})
	return host
}

// override makes one server answer all requests with a code in the same way.
func (c *fakeCluster) override(server string, request wire.RequestCode, with wire.Reply) {
	c.beforeReply = func(addr string, code wire.RequestCode, reply *wire.Reply) {
		if addr == server && code == request {
			*reply = with
		}
	}
}

// after calls action each time that a server has served a request with a code.
func (c *fakeCluster) after(server string, request wire.RequestCode, action func()) {
	c.beforeReply = func(addr string, code wire.RequestCode, _ *wire.Reply) {
		if addr == server && code == request {
			action()
		}
	}
}

func (c *fakeCluster) record(format string, args ...any) {
	c.changes = append(c.changes, fmt.Sprintf(format, args...))
	c.progress()
}

func bodyOf(v any) wire.Reply { return wire.Reply{Body: wire.EncodeBody(v)} }

func (c *fakeCluster) directoryReply(request *wire.Command) wire.Reply {
	name := admintest.Field(request, "brokerName")
	switch wire.RequestCode(request.Code) {
	case wire.RequestGetBrokerClusterInfo:
		return bodyOf(c.registered())
	case wire.RequestGetRouteInfoByTopic:
		var route wire.TopicRouteData
		for _, b := range c.brokers {
			route.QueueDatas = append(route.QueueDatas, wire.QueueData{BrokerName: b.name, Perm: b.stage.Restrict(admin.PermBits)})
		}
		return bodyOf(route)
	case wire.RequestWipeWritePermOfBroker:
		if change := "the name server forgets " + name; !slices.Contains(c.changes, change) {
			c.record("%s", change)
		}
	case wire.RequestControllerGetMetadataInfo:
		return wire.Reply{Header: wire.GetMetaDataResponseHeader{IsLeader: true, ControllerLeaderID: "n0", Peers: "n0:" + directoryAddr}}
	case wire.RequestControllerGetSyncStateData:
		return bodyOf(wire.BrokerReplicasInfo{ReplicasInfoTable: c.syncStateSets()})
	case wire.RequestControllerElectMaster:
		c.elect(name, admintest.Field(request, "brokerId"))
	case wire.RequestControllerGetReplicaInfo:
		if _, isKnown := c.epochs[name]; !isKnown {
			return wire.Reply{Code: wire.ResponseControllerBrokerMetadataNotExist}
		}
	case wire.RequestCleanBrokerData:
		delete(c.epochs, name)
		c.record("the controller forgets %s", name)
	default:
		c.t.Errorf("the name server or controller got the unexpected request %d", request.Code)
	}
	return wire.Reply{}
}

func (c *fakeCluster) registered() wire.ClusterInfo {
	table := map[string]wire.BrokerData{}
	for _, b := range c.brokers {
		if b.host == nil || b.isUnregistered {
			continue
		}
		if _, exists := table[b.name]; !exists {
			table[b.name] = wire.BrokerData{Cluster: "DefaultCluster", BrokerName: b.name, BrokerAddrs: map[int64]string{}}
		}
		id := b.id
		if b.isMaster {
			id = 0
		}
		table[b.name].BrokerAddrs[id] = b.addr
	}
	return wire.ClusterInfo{BrokerAddrTable: table}
}

func (c *fakeCluster) syncStateSets() map[string]wire.ReplicasInfo {
	sets := map[string]wire.ReplicasInfo{}
	for _, b := range c.brokers {
		epoch, isKnown := c.epochs[b.name]
		if !isKnown {
			continue
		}
		set := sets[b.name]
		set.MasterEpoch = epoch
		replica := wire.ReplicaIdentity{Alive: b.host != nil, BrokerAddress: b.addr, BrokerID: b.id, BrokerName: b.name}
		if b.isOutOfSync || epoch == 0 {
			set.NotInSyncReplicas = append(set.NotInSyncReplicas, replica)
		} else {
			set.InSyncReplicas = append(set.InSyncReplicas, replica)
		}
		if b.isMaster {
			set.MasterAddress = b.addr
			set.MasterBrokerID = b.id
		}
		sets[b.name] = set
	}
	return sets
}

func (c *fakeCluster) elect(name, id string) {
	if c.epochs[name] == 0 {
		c.epochs[name] = wire.PromotionEpochs
	}
	c.epochs[name]++
	for _, b := range c.brokers {
		if b.name != name {
			continue
		}
		b.isMaster = fmt.Sprint(b.id) == id
		if b.isMaster {
			c.record("elect %s", b.addr)
		}
	}
}

// brokerReply records a request as a change only if the request changes something, because a
// procedure may repeat a request at any time.
func (c *fakeCluster) brokerReply(b *fakeBroker, request *wire.Command) wire.Reply {
	switch wire.RequestCode(request.Code) {
	case wire.RequestUpdateBrokerConfig:
		before := maps.Clone(b.settings)
		maps.Copy(b.settings, admin.ParseSettings(request.Body))
		if !maps.Equal(before, b.settings) {
			c.record("%s: pause=%s permission=%s", b.addr, b.settings[pauseKey], b.settings["brokerPermission"])
		}
	case wire.RequestUpdateConsumerOffset:
		b.committed, _ = strconv.ParseInt(admintest.Field(request, "commitOffset"), 10, 64)
		c.record("%s: commit offset %d", b.addr, b.committed)
	case wire.RequestSetRetirement:
		if stage := wire.Retirement(admintest.Field(request, "stage")); stage != b.stage {
			b.stage = stage
			c.record("%s: stage=%s", b.name, stage)
		}
	default:
		return c.brokerState(b, request)
	}
	return wire.Reply{}
}

// brokerState serves the requests that change nothing.
func (c *fakeCluster) brokerState(b *fakeBroker, request *wire.Command) wire.Reply {
	queue := wire.MessageQueue{Topic: admintest.Field(request, "topic"), BrokerName: b.name}
	switch wire.RequestCode(request.Code) {
	case wire.RequestGetBrokerConfig:
		return wire.Reply{Body: properties(b.settings)}
	case wire.RequestGetBrokerRuntimeInfo:
		table := map[string]string{"commitLogMaxOffset": fmt.Sprint(b.logEnd), "brokerActive": "true", pauseKey: b.settings[pauseKey]}
		maps.Copy(table, b.info)
		return bodyOf(wire.KVTable{Table: table})
	case wire.RequestGetBrokerHAStatus:
		return bodyOf(wire.HARuntimeInfo{Master: b.isMaster, MasterCommitLogMaxOffset: b.logEnd,
			InSyncSlaveNums:     int32(len(c.syncStateSets()[b.name].InSyncReplicas) - 1),
			HAClientRuntimeInfo: wire.HAClientRuntimeInfo{MaxOffset: b.logEnd, Error: b.replicationError}})
	case wire.RequestGetBrokerEpochCache:
		// A clock can step back, so the longest log need not have the latest time.
		return bodyOf(wire.EpochEntryCache{EpochList: b.epochs, MaxOffset: b.logEnd, LastStoreTime: 1_000_000 - b.logEnd})
	case wire.RequestGetAllTopicConfig:
		return bodyOf(wire.TopicConfigSerializeWrapper{TopicConfigTable: b.topics, TopicQueueMappingDetailMap: b.staticTopics})
	case wire.RequestGetTopicConfig:
		if queue.Topic == b.name {
			return bodyOf(wire.TopicConfig{Attributes: map[string]string{wire.RetirementAttribute: string(b.stage)}})
		}
		return bodyOf(b.topics[queue.Topic])
	case wire.RequestGetTopicStatsInfo:
		return bodyOf(wire.TopicStatsTable{OffsetTable: map[wire.MessageQueue]wire.TopicOffset{queue: {MaxOffset: b.queueEnd}}})
	case wire.RequestGetAllSubscriptionGroupConfig:
		return bodyOf(wire.SubscriptionGroupWrapper{SubscriptionGroupTable: b.groups})
	case wire.RequestQueryTopicConsumeByWho:
		return bodyOf(map[string][]string{"groupList": b.readers})
	case wire.RequestGetAllConsumerOffset:
		return bodyOf(wire.ConsumerOffsetWrapper{OffsetTable: map[string]map[int32]int64{"T@G": {0: b.committed}}})
	case wire.RequestGetConsumeStats:
		offsets := wire.OffsetWrapper{BrokerOffset: b.queueEnd, ConsumerOffset: b.committed}
		return bodyOf(wire.ConsumeStats{OffsetTable: map[wire.MessageQueue]wire.OffsetWrapper{queue: offsets}})
	case wire.RequestAuthListUser:
		return bodyOf(b.users)
	case wire.RequestAuthListACL:
		return bodyOf(b.acls)
	case wire.RequestGetBacklog:
		return bodyOf(b.backlog)
	case wire.RequestGetSystemTopicListFromBroker, wire.RequestListQuotas, wire.RequestGetCatalogStatus:
		return wire.Reply{Body: []byte("{}")}
	}
	c.t.Errorf("%s got the unexpected request %d", b.addr, request.Code)
	return wire.Reply{Code: wire.ResponseRequestCodeNotSupported}
}

func properties(settings map[string]string) []byte {
	var text strings.Builder
	for key, value := range settings {
		text.WriteString(key + "=" + value + "\n")
	}
	return []byte(text.String())
}
