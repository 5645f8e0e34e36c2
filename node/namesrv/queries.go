package namesrv

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"peregrine/wire"
)

const faqHint = "\nSee https://rocketmq.apache.org/docs/bestPractice/06FAQ for further details."

func (s *Server) routeInfo(c *call, h wire.GetRouteInfoRequestHeader) wire.Reply {
	if s.o.BeforeRoute != nil && !h.NoCreate {
		s.o.BeforeRoute(h.Topic)
	}
	warmUp := s.warmUp.Load()
	relayed, err := warmUp.relay(h)
	if err != nil {
		return errNotReady
	}
	s.mu.RLock()
	route, ok := s.routes.route(h.Topic)
	if relayed != nil {
		route, ok = *relayed, true
	}
	if ok && s.settings["orderMessageEnable"] == "true" {
		route.OrderTopicConf = s.kv[orderNamespace][h.Topic]
	}
	_, hasMaster := s.routes.brokers[s.withdrawn].member(0)
	cutOff := s.withdrawn != "" && !hasMaster
	// A broker that has registered on this connection would lose its routes if it were closed.
	isBroker := len(s.routes.byConn[c.conn]) > 0
	s.mu.RUnlock()
	if !isBroker && s.o.CutOff != nil {
		cutOff = cutOff || s.o.CutOff()
	}
	// This name server has lost touch with the cluster, so it will not learn of a new master. Close
	// the connection after the response. A Java client stays with one name server for as long as
	// the connection lasts, and would keep getting outdated routes. Our own commands, which set
	// NoCreate, keep their connection: they do not connect again, and ask other name servers too.
	if conn := c.conn; cutOff && !h.NoCreate && s.o.Close != nil {
		time.AfterFunc(cutOffCloseDelay, func() {
			s.o.Close(conn, "this name server is cut off from the master, "+
				"so its routes may be outdated; ask another name server")
		})
	}
	if warmUp.withholds(&route) {
		return errNotReady
	}
	if !ok {
		topic := h.Topic[:min(len(h.Topic), nameBytesMax)]
		return failure(wire.ResponseTopicNotExist, "No topic route info in name server for the topic: "+topic+faqHint)
	}
	if mode, _ := c.cmd.GetExt("__ZONE_MODE"); string(mode) == "true" {
		if zone, _ := c.cmd.GetExt("__ZONE_NAME"); len(zone) > 0 {
			keepZone(&route, string(zone))
		}
	}
	for _, broker := range route.BrokerDatas {
		s.readdress(c, broker.BrokerAddrs)
	}
	standard := c.cmd.Version >= wire.VersionStandardJSON || (h.AcceptStandardJSONOnly != nil && *h.AcceptStandardJSONOnly)
	return success(nil, route.Append(nil, standard))
}

// readdress applies Options.DirectAddr to a copy of the addresses of one broker name.
func (s *Server) readdress(c *call, addrs map[int64]string) {
	if s.o.DirectAddr == nil {
		return
	}
	registered := ""
	s.mu.RLock()
	if s.embedded != nil {
		registered = s.embedded.Addr
	}
	s.mu.RUnlock()
	for id, addr := range addrs {
		if addr == registered {
			addrs[id] = cmp.Or(s.o.DirectAddr(c.remote.Addr()), addr)
		}
	}
}

// keepZone removes brokers in other zones from route. Those without a master are kept, since they
// would otherwise be unreachable (ZoneRouteRPCHook, 5.5.0).
func keepZone(route *wire.TopicRouteData, zone string) {
	kept := make(map[string]bool)
	route.BrokerDatas = slices.DeleteFunc(route.BrokerDatas, func(b wire.BrokerData) bool {
		keep := b.ZoneName == zone || b.BrokerAddrs[0] == ""
		kept[b.BrokerName] = keep
		return !keep
	})
	route.QueueDatas = slices.DeleteFunc(route.QueueDatas, func(q wire.QueueData) bool {
		keep, known := kept[q.BrokerName]
		return known && !keep
	})
}

func (s *Server) clusterInfo(c *call) wire.Reply {
	s.mu.RLock()
	info := wire.ClusterInfo{BrokerAddrTable: make(map[string]wire.BrokerData, len(s.routes.brokers)),
		ClusterAddrTable: make(map[string][]string)}
	for _, name := range slices.Sorted(maps.Keys(s.routes.brokers)) {
		group := s.routes.brokers[name]
		info.BrokerAddrTable[name] = cloneBroker(group)
		info.ClusterAddrTable[group.Cluster] = append(info.ClusterAddrTable[group.Cluster], name)
	}
	departed := map[string][]string{}
	for name, cluster := range s.routes.departed {
		departed[cluster] = append(departed[cluster], name)
	}
	rejected := map[string]string{}
	for _, m := range s.rejectedMasters {
		if s.o.Now()-m.time < brokerExpiry {
			rejected[m.broker] = m.addr
		}
	}
	s.mu.RUnlock()
	for _, broker := range info.BrokerAddrTable {
		s.readdress(c, broker.BrokerAddrs)
	}
	var h wire.DepartedHeader
	if wire.DecodeHeader(c.cmd, &h) != nil || h.Departed == "" {
		return success(nil, wire.EncodeBody(info))
	}
	h.Departed = string(wire.EncodeBody(departed))
	h.RejectedMasters = string(wire.EncodeBody(rejected))
	h.CutOff = s.o.CutOff != nil && s.o.CutOff()
	return success(h, wire.EncodeBody(info))
}

func (s *Server) brokerMemberGroup(c *call, h wire.GetBrokerMemberGroupRequestHeader) wire.Reply {
	// Bound the names, because the response repeats both.
	if max(len(h.BrokerName), len(h.ClusterName)) > nameBytesMax {
		return errNameTooLong
	}
	group := wire.BrokerMemberGroup{BrokerAddrs: map[int64]string{}, BrokerName: h.BrokerName, Cluster: h.ClusterName}
	s.mu.RLock()
	if data := s.routes.brokers[h.BrokerName]; data != nil {
		group.BrokerAddrs = maps.Clone(data.BrokerAddrs)
	}
	s.mu.RUnlock()
	s.readdress(c, group.BrokerAddrs)
	return success(nil, wire.EncodeBody(wire.BrokerMemberGroupBody{BrokerMemberGroup: group}))
}

func (s *Server) wipeWritePerm(c *call, h wire.BrokerNameRequestHeader) wire.Reply {
	s.mu.Lock()
	// For a broker name that is down, wipeWritePerm means that it is gone for good. Forget it, so
	// that our commands stop reporting it as missing.
	delete(s.routes.departed, h.BrokerName)
	s.mu.Unlock()
	count := s.changePerm(c, h.BrokerName, func(perm int32) int32 { return perm &^ wire.PermWrite })
	return success(wire.WipeWritePermOfBrokerResponseHeader{WipeTopicCount: count}, nil)
}

func (s *Server) addWritePerm(c *call, h wire.BrokerNameRequestHeader) wire.Reply {
	count := s.changePerm(c, h.BrokerName, func(int32) int32 { return wire.PermRead | wire.PermWrite })
	return success(wire.AddWritePermOfBrokerResponseHeader{AddTopicCount: count}, nil)
}

// changePerm changes the permission of every topic of a broker, and returns their number.
func (s *Server) changePerm(c *call, broker string, change func(int32) int32) (count int32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if group := s.routes.brokers[broker]; group != nil {
		for topic := range group.topics {
			data := s.routes.topics[topic][broker]
			data.Perm = change(data.Perm)
			s.routes.setRoute(topic, data)
			count++
		}
	}
	s.o.Logger.Info("broker write permission changed", "broker", broker, "topics", count, "code", c.cmd.Code, "remote", c.remote)
	return count
}

// topicList responds with the topics accepted by pass, provided the setting enabledBy is true.
func (s *Server) topicList(enabledBy string, pass func(topic string, byBroker map[string]wire.QueueData) bool) wire.Reply {
	s.mu.RLock()
	if s.settings[enabledBy] != "true" {
		s.mu.RUnlock()
		return failure(wire.ResponseSystemError, "disable")
	}
	list := wire.TopicList{TopicList: []string{}}
	for topic, byBroker := range s.routes.topics {
		if pass == nil || pass(topic, byBroker) {
			list.TopicList = append(list.TopicList, topic)
		}
	}
	s.mu.RUnlock()
	slices.Sort(list.TopicList)
	return success(nil, wire.EncodeBody(list))
}

func (s *Server) allTopics(*call) wire.Reply { return s.topicList("enableAllTopicList", nil) }

func (s *Server) topicsByCluster(_ *call, h wire.GetTopicsByClusterRequestHeader) wire.Reply {
	return s.topicList("enableTopicList", func(_ string, byBroker map[string]wire.QueueData) bool {
		for broker := range byBroker {
			if s.routes.brokers[broker].Cluster == h.Cluster {
				return true
			}
		}
		return false
	})
}

func (s *Server) systemTopics(*call) wire.Reply {
	s.mu.RLock()
	defer s.mu.RUnlock()
	list := wire.TopicList{TopicList: []string{}}
	for name, group := range s.routes.brokers {
		list.TopicList = append(list.TopicList, group.Cluster, name)
	}
	slices.Sort(list.TopicList)
	list.TopicList = slices.Compact(list.TopicList)
	for _, name := range slices.Sorted(maps.Keys(s.routes.brokers)) {
		addrs := s.routes.brokers[name].BrokerAddrs
		if len(addrs) > 0 {
			list.BrokerAddr = addrs[slices.Min(slices.Collect(maps.Keys(addrs)))]
			break
		}
	}
	return success(nil, wire.EncodeBody(list))
}

// sysFlagOf returns the topicSysFlag of the first broker by name. Apache RocketMQ picks an
// arbitrary one.
func sysFlagOf(byBroker map[string]wire.QueueData) int32 {
	return byBroker[slices.Min(slices.Collect(maps.Keys(byBroker)))].TopicSysFlag
}

// topicsByFlag returns a handler that lists the topics whose topicSysFlag has all bits of required
// and no bit of excluded.
func (s *Server) topicsByFlag(required, excluded int32) func(*call) wire.Reply {
	pass := func(_ string, byBroker map[string]wire.QueueData) bool {
		return sysFlagOf(byBroker)&(required|excluded) == required
	}
	return func(*call) wire.Reply { return s.topicList("enableTopicList", pass) }
}

func (s *Server) deleteTopic(_ *call, h wire.DeleteTopicFromNamesrvRequestHeader) wire.Reply {
	s.mu.Lock()
	defer s.mu.Unlock()
	for broker := range maps.Clone(s.routes.topics[h.Topic]) {
		if h.ClusterName == nil || *h.ClusterName == "" || s.routes.brokers[broker].Cluster == *h.ClusterName {
			s.routes.dropRoute(h.Topic, broker)
		}
	}
	return success(nil, nil)
}

func (s *Server) registerTopic(c *call, h wire.TopicRequestHeader) wire.Reply {
	if len(h.Topic) > nameBytesMax {
		return errNameTooLong
	}
	var route wire.TopicRouteData
	if len(c.cmd.Body) > 0 {
		if err := wire.DecodeBody(c.cmd.Body, &route); err != nil {
			return wire.ReplyOf(err)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.remoteBytes()+int64(len(route.QueueDatas))*routeBytes(h.Topic) > s.memory.Limit() {
		return errTableFull
	}
	if slices.ContainsFunc(route.QueueDatas, func(q wire.QueueData) bool { return s.isEmbedded(q.BrokerName) }) {
		return s.rejectClaim(c)
	}
	for _, data := range route.QueueDatas {
		if s.routes.brokers[data.BrokerName] != nil {
			s.routes.setRoute(h.Topic, data)
		}
	}
	return success(nil, nil)
}
