package generator

import (
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/netip"
	"sort"
	"strconv"
	"strings"
	"sync/atomic"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/wire"
	"peregrine/wire/client"
)

// endpoint is an address as it was given, and as it was resolved.
type endpoint struct {
	addr string
	ap   netip.AddrPort
}

// target is a broker under test. The run numbers the queues of all its topics together: first
// come the queues with the id 0 of each topic, then the queues with the id 1, and so on.
type target struct {
	endpoint          // for Remoting, from --addr or the route
	load     endpoint // for the load; differs only with gRPC
	control  *Control // the workers do not use it

	brokerName string // from the route; empty with --addr
	ownName    string // from the route or the broker's settings
	topics     []string
	queues     int // of each topic; the ids 0 … queues-1 are used

	// See failover.go. Any goroutine may use these two.
	isLost    atomic.Bool
	successor atomic.Pointer[target]

	missing      bool                // a topic does not exist yet
	begins, ends []int64             // the offsets of each queue before the run; set only with consumers
	selected     []measure.Selection // see surveyBacklog; for each queue, counted from begins
}

func (t *target) topicOf(queue int) string { return t.topics[queue%len(t.topics)] }
func (t *target) idOf(queue int) int32     { return int32(queue / len(t.topics)) }

// CheckAddress validates the syntax of a host:port flag without resolving the host.
func CheckAddress(flag, addr string) error {
	_, name, err := net.SplitHostPort(addr)
	port := 0
	if err == nil {
		port, err = net.LookupPort("tcp", name)
	}
	if err != nil || port == 0 {
		return fmt.Errorf("--%s %q: expected host:port", flag, addr)
	}
	return nil
}

func resolve(addr string) (netip.AddrPort, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("%q is not host:port", addr)
	}
	tcp, err := net.ResolveTCPAddr("tcp", net.JoinHostPort(host, port))
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("%q: %w", addr, err)
	}
	ap := netip.AddrPortFrom(tcp.AddrPort().Addr().Unmap(), tcp.AddrPort().Port())
	if !ap.Addr().IsValid() { // ":10911" means this machine
		ap = netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), ap.Port())
	}
	return ap, nil
}

// directTarget returns the target at addr.
func directTarget(addr string, queues int) (*target, error) {
	ap, err := resolve(addr)
	if err != nil {
		return nil, err
	}
	return &target{endpoint: endpoint{addr, ap}, load: endpoint{addr, ap}, queues: queues}, nil
}

// lookUpTargets returns the topic's brokers from the first name server that has a route. If the
// topic does not exist, it uses the brokers of the template topic.
func lookUpTargets(namesrvs, topic string, queues int, security client.Security) (targets []*target, exists bool, err error) {
	err = errors.New("no name server given")
	for _, addr := range nameServers(namesrvs) {
		targets, exists, err = lookUpAt(addr, topic, queues, security)
		if err == nil {
			return targets, exists, nil
		}
	}
	return nil, false, err
}

// nameServers splits a list of addresses.
func nameServers(list string) []string {
	return strings.FieldsFunc(list, func(r rune) bool { return r == ';' || r == ',' || r == ' ' })
}

func lookUpAt(addr, topic string, queues int, security client.Security) ([]*target, bool, error) {
	c, err := DialControl(addr, security)
	if err != nil {
		return nil, false, err
	}
	defer c.Close()
	for _, name := range []string{topic, requests.TemplateTopic} {
		h := wire.GetRouteInfoRequestHeader{Topic: name, AcceptStandardJSONOnly: new(true), NoCreate: true}
		res, err := c.Call(wire.RequestGetRouteInfoByTopic, h)
		if err != nil {
			return nil, false, err
		}
		if res.Code == int32(wire.ResponseTopicNotExist) {
			continue
		}
		if res.Code != 0 {
			return nil, false, responseError("route of "+name, res)
		}
		var route wire.TopicRouteData
		if err := wire.DecodeBody(res.Body, &route); err != nil {
			return nil, false, fmt.Errorf("route: %w", err)
		}
		targets, err := targetsOf(&route, name == topic, queues)
		return targets, name == topic, err
	}
	targets, err := allMasters(c, queues)
	return targets, false, err
}

// allMasters is for a cluster that creates no topics by itself, and so has no template topic.
func allMasters(namesrv *Control, queues int) ([]*target, error) {
	res, err := namesrv.Call(wire.RequestGetBrokerClusterInfo, nil)
	if err != nil {
		return nil, err
	}
	var cluster wire.ClusterInfo
	if res.Code != 0 || wire.DecodeBody(res.Body, &cluster) != nil {
		return nil, fmt.Errorf("%w; create the topic first", responseError("the brokers of "+namesrv.addr, res))
	}
	var route wire.TopicRouteData
	for name, b := range cluster.BrokerAddrTable {
		route.BrokerDatas = append(route.BrokerDatas, b)
		route.QueueDatas = append(route.QueueDatas, wire.QueueData{BrokerName: name, Perm: wire.PermWrite, WriteQueueNums: int32(queues)})
	}
	return targetsOf(&route, false, queues)
}

// targetsOf returns the writable masters of a route.
func targetsOf(route *wire.TopicRouteData, exists bool, queues int) ([]*target, error) {
	masters := map[string]string{}
	for _, b := range route.BrokerDatas {
		if addr, ok := b.BrokerAddrs[0]; ok {
			masters[b.BrokerName] = addr
		}
	}
	var targets []*target
	for _, q := range route.QueueDatas {
		addr, ok := masters[q.BrokerName]
		if !ok || q.Perm&wire.PermWrite == 0 || q.WriteQueueNums < 1 {
			continue
		}
		n := queues
		if exists {
			n = min(int(q.WriteQueueNums), queues)
		}
		t, err := directTarget(addr, n)
		if err != nil {
			return nil, err
		}
		t.brokerName = q.BrokerName
		targets = append(targets, t)
	}
	if len(targets) == 0 || len(targets) > targetsMax {
		return nil, fmt.Errorf("the topic's route has %d writable masters; expected 1 to %d", len(targets), targetsMax)
	}
	sort.Slice(targets, func(i, j int) bool { return targets[i].brokerName < targets[j].brokerName })
	return targets, nil
}

// expectBroker fails if c is connected to a name server. Only name servers serve
// GET_BROKER_CLUSTER_INFO.
func expectBroker(c *Control) error {
	res, err := c.Call(wire.RequestGetBrokerClusterInfo, nil)
	if err == nil && res.Code == 0 {
		err = fmt.Errorf("%s is a name server; use a broker's address (default port 10911), or --namesrv if the command supports it",
			c.addr)
	}
	return err
}

// prepareTopics creates the missing topics if create is set, and never modifies the others. It
// limits t.queues to the queues that all topics have.
func prepareTopics(t *target, o *Options, create bool, notes io.Writer) error {
	fewest, most := math.MaxInt, 0
	for _, topic := range t.topics {
		if err := o.cleanup.noteTopic(t.control, t, topic); err != nil {
			return err
		}
		queues, err := prepareTopic(t, topic, o.Kind, create, notes)
		if err != nil {
			return err
		}
		fewest, most = min(fewest, queues), max(most, queues)
	}
	// With gRPC or POP the broker chooses the queues, so the run cannot leave any out.
	usesAllQueues := o.Protocol == workload.ProtocolGRPC || (o.Pops() && o.Consumes != ConsumeNothing)
	if usesAllQueues && fewest != most {
		return fmt.Errorf("the topics on %s have from %d to %d queues, but --protocol %s needs equal numbers; choose another --topic",
			t.addr, fewest, most, o.Protocol)
	}
	if fewest < t.queues || (usesAllQueues && fewest > t.queues) {
		fmt.Fprintf(notes, "topic %s on %s has %d queues; using those\n", o.Topic, t.addr, fewest)
		t.queues = fewest
	}
	return nil
}

// prepareTopic returns the number of queues that a topic has, or is going to have.
func prepareTopic(t *target, topic string, kind workload.Kind, create bool, notes io.Writer) (queues int, err error) {
	c := t.control
	res, err := c.Call(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic})
	if err != nil {
		return 0, err
	}
	if res.Code == 0 {
		var config wire.TopicConfig
		if err := wire.DecodeBody(res.Body, &config); err != nil || config.WriteQueueNums < 1 {
			return 0, fmt.Errorf("%s: invalid configuration for topic %s: %s", t.addr, topic, res.Body)
		}
		existing := int(config.WriteQueueNums)
		if m := config.Mapping; m != nil {
			existing = len(m.HostedQueues)
			if existing == 0 || existing != int(m.TotalQueues) {
				return 0, fmt.Errorf("%s has only a part of the static topic %s; use an ordinary topic", t.addr, topic)
			}
		}
		return existing, nil
	}
	if !create {
		t.missing = true
		return t.queues, nil // rely on automatic topic creation
	}
	res, err = c.Call(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{
		Topic: topic, DefaultTopic: requests.TemplateTopic, ReadQueueNums: int32(t.queues), WriteQueueNums: int32(t.queues),
		Perm: wire.PermRead | wire.PermWrite, TopicFilterType: "SINGLE_TAG", TopicSysFlag: new(int32(0)), Attributes: topicAttributes[kind],
	})
	if err != nil {
		return 0, err
	}
	if res.Code != 0 {
		fmt.Fprintf(notes, "%s did not create topic %s (code %s); relying on automatic creation\n", t.addr, topic,
			measure.CodeName(res.Code))
	}
	return t.queues, nil
}

// prepareGroups creates those of the groups that the broker lacks, and never modifies the others.
// Apache's proxy creates none by itself, nor does a broker without autoCreateSubscriptionGroup. A
// rejection is not an error: the broker may still create the group on first use, and otherwise the
// consumers fail with the reason.
func prepareGroups(t *target, groups []string, o *Options) error {
	c := t.control
	if len(groups) == 0 {
		return nil
	}
	// Ask for all groups, because a request for a single group would make the broker create that
	// group.
	res, err := c.Call(wire.RequestGetAllSubscriptionGroupConfig, nil)
	if err != nil || res.Code == int32(wire.ResponseRequestCodeNotSupported) { // such a server keeps no groups
		return err
	}
	var all wire.SubscriptionGroupWrapper
	if res.Code != 0 || wire.DecodeBody(res.Body, &all) != nil || all.SubscriptionGroupTable == nil {
		o.cleanup.noteProblem("group %s may have existed before, and is kept: %v", strings.Join(groups, ", "),
			responseError("listing the groups", res))
		return nil
	}
	for _, group := range groups {
		if _, exists := all.SubscriptionGroupTable[group]; exists {
			continue
		}
		if err := createGroup(t, group, o); err != nil {
			return err
		}
	}
	return nil
}

// createGroup creates a group that the broker lacks. See prepareGroups about a rejection.
func createGroup(t *target, group string, o *Options) error {
	if err := o.cleanup.noteGroup(t.control, t, group); err != nil {
		return err
	}
	config := wire.NewSubscriptionGroupConfig(group)
	config.ConsumeMessageOrderly = o.Kind == workload.Ordered
	body := wire.EncodeBody(config)
	_, err := t.control.do(client.Request{Code: wire.RequestUpdateAndCreateSubscriptionGroup, Body: body}, controlTimeout)
	return err
}

// allOffsets is like offsets, for the queues of all topics.
func allOffsets(t *target, code wire.RequestCode) ([]int64, error) {
	all := make([]int64, len(t.topics)*t.queues)
	for i, topic := range t.topics {
		own, err := offsets(t.control, t, topic, code)
		if err != nil {
			return nil, err
		}
		for id, offset := range own {
			all[id*len(t.topics)+i] = offset
		}
	}
	return all, nil
}

// offsets returns the minimum or maximum offset of each queue in use, or zeros if the topic does
// not exist.
func offsets(c *Control, t *target, topic string, code wire.RequestCode) ([]int64, error) {
	all := make([]int64, t.queues)
	if t.queues*len(t.topics) > queuesPolledMax {
		return all, readTopicStats(c, topic, code, all)
	}
	for q := range all {
		res, err := c.Call(code, wire.TopicQueueRequestHeader{Topic: topic, QueueID: int32(q)})
		if err != nil {
			return nil, err
		}
		if res.Code == int32(wire.ResponseTopicNotExist) {
			return all, nil
		}
		if res.Code != 0 {
			return nil, responseError("offset of queue "+strconv.Itoa(q), res)
		}
		var a wire.OffsetResponseHeader
		if err := wire.DecodeHeader(res, &a); err != nil {
			return nil, err
		}
		all[q] = a.Offset
	}
	return all, nil
}

// readTopicStats fills all like offsets, with one request. A request per queue would take longer
// than dispatch is allowed to lag.
func readTopicStats(c *Control, topic string, code wire.RequestCode, all []int64) error {
	res, err := c.Call(wire.RequestGetTopicStatsInfo, wire.TopicRequestHeader{Topic: topic})
	if err != nil || res.Code == int32(wire.ResponseTopicNotExist) {
		return err
	}
	if res.Code != 0 {
		return responseError("offsets of topic "+topic, res)
	}
	var stats wire.TopicStatsTable
	if err := wire.DecodeBody(res.Body, &stats); err != nil {
		return fmt.Errorf("offsets of topic %s: %w", topic, err)
	}
	for queue, offsets := range stats.OffsetTable {
		switch id := int(queue.QueueID); {
		case id < 0 || id >= len(all): // the run does not use this queue
		case code == wire.RequestGetMinOffset:
			all[id] = offsets.MinOffset
		default:
			all[id] = offsets.MaxOffset
		}
	}
	return nil
}

// maxOffsets returns the sum of the maximum offsets of all topics.
func maxOffsets(t *target) (sum int64, err error) {
	all, err := allOffsets(t, wire.RequestGetMaxOffset)
	for _, offset := range all {
		sum += offset
	}
	return sum, err
}

// brokerFacts returns a broker's version and relevant settings, as far as available.
func brokerFacts(c *Control) (version string, settings map[string]string) {
	res, info, err := runtimeInfo(c)
	if res == nil {
		return "", nil
	}
	version = fmt.Sprintf("protocol version %d", res.Version)
	if err == nil && info["brokerVersionDesc"] != "" {
		version = info["brokerVersionDesc"]
	}
	if release, isPeregrine := info["peregrineRelease"]; isPeregrine { // it reports a version of Apache RocketMQ for compatibility
		version = strings.TrimSpace("peregrine " + release)
	}
	all, err := brokerSettings(c)
	if err != nil {
		return version, nil
	}
	settings = map[string]string{}
	for _, key := range []string{"brokerName", "brokerRole", "flushDiskType", "mappedFileSizeCommitLog", "mapedFileSizeCommitLog",
		"transientStorePoolEnable", "writeWithoutMmap", "useTLS", "messageIndexEnable", "enableControllerMode", "authorizationEnabled"} {
		if value, ok := all[key]; ok {
			settings[key] = value
		}
	}
	return version, settings
}

// runtimeInfo fetches the broker's runtime info. res is nil after an I/O error.
func runtimeInfo(c *Control) (res *wire.Command, table map[string]string, err error) {
	if res, err = c.Call(wire.RequestGetBrokerRuntimeInfo, cpuRequest{CPU: true, Busy: true}); err != nil {
		return nil, nil, err
	}
	if res.Code != 0 {
		return res, nil, responseError("runtime info", res)
	}
	var info wire.KVTable
	if err := wire.DecodeBody(res.Body, &info); err != nil {
		return res, nil, fmt.Errorf("runtime info: %w", err)
	}
	return res, info.Table, nil
}

// brokerSettings returns the broker's configuration, or nil if it rejects the request.
func brokerSettings(c *Control) (settings map[string]string, err error) {
	res, err := c.Call(wire.RequestGetBrokerConfig, nil)
	if err != nil || res.Code != 0 {
		return nil, err
	}
	settings = map[string]string{}
	for line := range strings.Lines(string(res.Body)) {
		if key, value, ok := strings.Cut(strings.TrimSpace(line), "="); ok {
			settings[key] = value
		}
	}
	return settings, nil
}
