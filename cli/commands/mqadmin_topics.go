package commands

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/output"
	"peregrine/wire"
)

func (m *mqadmin) updateTopic() *cobra.Command {
	h := wire.CreateTopicRequestHeader{DefaultTopic: wire.AutoCreateTopic, TopicFilterType: wire.TopicFilterSingleTag,
		TopicSysFlag: new(int32), Attributes: new(string)}
	var unit, unitSub boolWord
	cmd, flags := m.onBrokers("updateTopic", "Create a topic, or replace its settings", func(ctx context.Context) error {
		attributes, err := parseAttributes(*h.Attributes)
		if err != nil {
			return err
		}
		for bit, set := range []boolWord{unit, unitSub} { // TopicSysFlag
			if set {
				*h.TopicSysFlag |= 1 << bit
			}
		}
		if err := m.putTopic(ctx, h); err != nil {
			return err
		}
		perm := []string{"---", "--X", "-W-", "-WX", "R--", "R-X", "RW-", "RWX"}[h.Perm&7]
		m.out.Line("TopicConfig [topicName=%s, readQueueNums=%d, writeQueueNums=%d, perm=%s, topicFilterType=%s, topicSysFlag=%d, "+
			"order=%t, attributes=%s]", h.Topic, h.ReadQueueNums, h.WriteQueueNums, perm, h.TopicFilterType, *h.TopicSysFlag,
			h.Order, javaMap(attributes))
		return nil
	})
	flags.StringVarP(&h.Topic, "topic", "t", "", "the `TOPIC`")
	flags.Int32VarP(&h.ReadQueueNums, "readQueueNums", "r", 8, "the `NUMBER` of queues to read")
	flags.Int32VarP(&h.WriteQueueNums, "writeQueueNums", "w", 8, "the `NUMBER` of queues to write")
	flags.Int32VarP(&h.Perm, "perm", "p", admin.PermBits, "the `PERMISSION`: 2 to write, 4 to read, 6 for both")
	flags.StringVarP(h.Attributes, "attributes", "a", "", "`CHANGES` to the topic's attributes, such as +message.type=FIFO,-other")
	flags.VarP((*boolWord)(&h.Order), "order", "o", "make it an ordered topic, "+
		"whose list of queues the name servers keep fixed (orderConf)")
	flags.VarP(&unit, "unit", "u", "set the topic's unit flag (in topicSysFlag), for clients in unitMode")
	flags.VarP(&unitSub, "hasUnitSub", "s", "flag the topic (in topicSysFlag) as having subscribers in unitMode")
	return requiring(cmd, "topic")
}

func (m *mqadmin) putTopic(ctx context.Context, h wire.CreateTopicRequestHeader) error {
	brokers, err := m.targetsOfChange(ctx, onlyMasters, admin.OnEachBroker)
	if err != nil {
		return err
	}
	err = m.Change(brokers, func(b admin.Server) error {
		_, err := m.Call(ctx, b, wire.RequestUpdateAndCreateTopic, h, nil)
		if err == nil && h.Order && m.brokerAddr != "" {
			err = m.setOrderConf(ctx, h.Topic, h.WriteQueueNums)
		}
		if err == nil {
			m.out.Line("create topic to %s success.", b.Addr)
		}
		return err
	})
	if err == nil && h.Order && m.brokerAddr == "" {
		err = m.setOrderConf(ctx, h.Topic, h.WriteQueueNums)
	}
	return err
}

const orderNamespace = "ORDER_TOPIC_CONFIG"

// setOrderConf stores an ordered topic's queues in the name servers. With -b it keeps the entries
// of the other brokers.
func (m *mqadmin) setOrderConf(ctx context.Context, topic string, queues int32) error {
	brokers, err := m.Replicas(ctx)
	if err != nil {
		return err
	}
	scope := "cluster"
	var all, changed []string
	if m.brokerAddr != "" {
		scope = "broker"
		brokers = slices.DeleteFunc(brokers, func(b admin.Server) bool { return b.Addr != m.brokerAddr })
		if len(brokers) == 0 {
			return fmt.Errorf(`no broker is registered as %s; for -o, use the address in "mqadmin clusterList"`, m.brokerAddr)
		}
		if all, err = m.orderConf(ctx, topic); err != nil {
			return err
		}
	}
	for _, b := range admin.MastersOf(brokers) {
		entry := fmt.Sprintf("%s:%d", b.Name, queues)
		changed = append(changed, entry)
		// An entry keeps its place, because producers choose a queue by its position.
		if i := slices.IndexFunc(all, func(old string) bool { return strings.HasPrefix(old, b.Name+":") }); i >= 0 {
			all[i] = entry
		} else {
			all = append(all, entry)
		}
	}
	h := wire.PutKVConfigRequestHeader{Namespace: orderNamespace, Key: topic, Value: strings.Join(all, ";")}
	if err := m.CallAll(ctx, m.NameServers(), wire.RequestPutKVConfig, h, nil); err != nil {
		return err
	}
	m.out.Line("set %s orderConf. isOrder=true, orderConf=[%s]", scope, strings.Join(changed, ";"))
	return nil
}

// orderConf returns an ordered topic's BROKER:QUEUES entries.
func (m *mqadmin) orderConf(ctx context.Context, topic string) ([]string, error) {
	server := m.NameServers()[0]
	response, err := m.Call(ctx, server, wire.RequestGetKVConfig, wire.KVConfigRequestHeader{Namespace: orderNamespace, Key: topic}, nil)
	if admin.RejectedWith(err, wire.ResponseQueryNotFound) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	var h wire.GetKVConfigResponseHeader
	if err := wire.DecodeHeader(response, &h); err != nil || h.Value == nil {
		return nil, admin.Malformed(server, err)
	}
	return strings.FieldsFunc(*h.Value, func(r rune) bool { return r == ';' }), nil
}

func (m *mqadmin) deleteTopic() *cobra.Command {
	var topic string
	cmd, flags := m.sub("deleteTopic", "Delete a topic with its messages", func(ctx context.Context) error {
		if err := m.removeFromCluster(ctx, topic); err != nil {
			return err
		}
		m.out.Line("delete topic [%s] from cluster [%s] success.", topic, m.onlyCluster)
		m.out.Line("delete topic [%s] from NameServer success.", topic)
		return nil
	})
	flags.StringVarP(&topic, "topic", "t", "", "the `TOPIC`")
	flags.StringVarP(&m.onlyCluster, "clusterName", "c", "", "the `CLUSTER`")
	return requiring(cmd, "topic", "clusterName")
}

func (m *mqadmin) removeFromCluster(ctx context.Context, topic string) error {
	brokers, err := m.targetsOfChange(ctx, onlyMasters, admin.ViaCatalog)
	if err != nil {
		return err
	}
	return m.RemoveTopic(ctx, brokers, topic)
}

func (m *mqadmin) topicList() *cobra.Command {
	var withGroups bool
	cmd, flags := m.sub("topicList", "List the topics", func(ctx context.Context) error {
		list, err := m.TopicNames(ctx)
		if err != nil {
			return err
		}
		if withGroups {
			m.out.Line("%-20s  %-48s  %-48s", "#Cluster Name", "#Topic", "#Consumer Group")
		}
		for _, topic := range list {
			if !withGroups {
				m.out.Line("%s", topic)
			} else if !strings.HasPrefix(topic, wire.RetryPrefix) && !strings.HasPrefix(topic, wire.DLQPrefix) {
				err = cmp.Or(err, m.printTopicGroups(ctx, topic))
			}
		}
		return err
	})
	flags.BoolVarP(&withGroups, "clusterModel", "c", false, "also show each topic's cluster and consumer groups")
	return cmd
}

func (m *mqadmin) printTopicGroups(ctx context.Context, topic string) error {
	route, err := m.Route(ctx, topic)
	if errors.Is(err, admin.ErrNoTopic) {
		return nil // deleted since it was listed
	} else if err != nil {
		return err
	}
	groups, err := m.GroupsOf(ctx, route[0].Broker, topic)
	if len(groups) == 0 {
		groups = []string{""}
	}
	for _, group := range groups {
		m.out.Line("%-20.20s  %-64.64s  %-64.64s", route[0].Broker.Cluster, topic, group)
	}
	return err
}

func (m *mqadmin) topicRoute() *cobra.Command {
	var topic string
	var asTable bool
	cmd, flags := m.sub("topicRoute", "Show a topic's route", func(ctx context.Context) error {
		route, err := m.LookupRoute(ctx, topic)
		if err != nil {
			return err
		}
		if asTable {
			m.printRouteTable(route)
			return nil
		}
		return m.printFastjson(route)
	})
	flags.StringVarP(&topic, "topic", "t", "", "the `TOPIC`")
	flags.BoolVarP(&asTable, "list", "l", false, "print a table instead of JSON")
	return requiring(cmd, "topic")
}

// printFastjson prints v in the layout of fastjson2's PrettyFormat, which scripts search: there is
// no space after a colon, and a numeric key has no quotes.
func (m *mqadmin) printFastjson(v any) error {
	text, err := json.MarshalIndent(v, "", "\t")
	numericKey := regexp.MustCompile(`^"(\d+)":`)
	for line := range strings.Lines(string(text)) {
		indent := line[:strings.Count(line, "\t")]
		line = strings.Replace(strings.TrimSpace(line), `": `, `":`, 1)
		line = numericKey.ReplaceAllString(line, "$1:")
		m.out.Raw([]byte(indent + output.Printable(line)))
	}
	return err
}

func (m *mqadmin) printRouteTable(route wire.TopicRouteData) {
	const columns = "%-45v %-32v %-50v %-10v %-11v %-5v"
	queues := map[string]wire.QueueData{}
	for _, q := range route.QueueDatas {
		queues[q.BrokerName] = q
	}
	slices.SortFunc(route.BrokerDatas, func(a, b wire.BrokerData) int { return cmp.Compare(a.BrokerName, b.BrokerName) })
	m.out.Line(columns, "#ClusterName", "#BrokerName", "#BrokerAddrs", "#ReadQueue", "#WriteQueue", "#Perm")
	var read, write int32
	for _, b := range route.BrokerDatas {
		q := queues[b.BrokerName]
		read += q.ReadQueueNums
		write += q.WriteQueueNums
		m.out.Line(columns, b.Cluster, b.BrokerName, javaMap(b.BrokerAddrs), q.ReadQueueNums, q.WriteQueueNums, q.Perm)
	}
	m.out.Line("%s", strings.Repeat("-", 158))
	m.out.Line(columns, "Total:", len(queues), "", read, write, "")
}

func (m *mqadmin) topicStatus() *cobra.Command {
	var topic, routeOf string
	cmd, flags := m.sub("topicStatus", "Show the offsets of a topic's queues", func(ctx context.Context) error {
		route, err := m.Route(ctx, cmp.Or(routeOf, topic))
		if err != nil {
			return err
		}
		tables, err := admin.Each(route, func(p admin.Placement) (stats wire.TopicStatsTable, err error) {
			err = m.Get(ctx, p.Broker, wire.RequestGetTopicStatsInfo, wire.TopicRequestHeader{Topic: topic}, &stats)
			return stats, err
		})
		if err == nil {
			m.printTopicStatus(tables)
		}
		return err
	})
	flags.StringVarP(&topic, "topic", "t", "", "the `TOPIC`")
	flags.StringVarP(&routeOf, "cluster", "c", "", "ask the brokers of the cluster or parent topic with this `NAME`")
	return requiring(cmd, "topic")
}

func (m *mqadmin) printTopicStatus(tables []wire.TopicStatsTable) {
	const columns = "%-32.32s  %-4v  %-20v  %-20v    %s"
	m.out.Line(columns, "#Broker Name", "#QID", "#Min Offset", "#Max Offset", "#Last Updated")
	perSecond := 0.0
	for _, stats := range tables {
		perSecond += stats.TopicPutTPS
		for _, q := range slices.SortedFunc(maps.Keys(stats.OffsetTable), compareQueues) {
			offsets := stats.OffsetTable[q]
			updated := ""
			if offsets.LastUpdateTimestamp > 0 {
				updated = time.UnixMilli(offsets.LastUpdateTimestamp).Format(time.DateTime + ",000")
			}
			m.out.Line(columns, q.BrokerName, q.QueueID, offsets.MinOffset, offsets.MaxOffset, updated)
		}
	}
	text := strconv.FormatFloat(perSecond, 'f', -1, 64)
	if !strings.Contains(text, ".") {
		text += ".0"
	}
	m.out.Line("")
	m.out.Line("Topic Put TPS: %s", text)
}

func compareQueues(a, b wire.MessageQueue) int {
	return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.BrokerName, b.BrokerName), cmp.Compare(a.QueueID, b.QueueID))
}
