package wire

import (
	"slices"
	"strings"
)

// A static topic has a fixed set of logical queues, numbered across its brokers. Each is stored in
// a physical queue of one broker. Clients send the logical id, unless they set LogicalField.

const (
	// LogicalField is "false" in a request that names a physical queue (TopicRequestHeader.lo).
	LogicalField = "lo"
	// LogicalBrokerPrefix and a scope form the broker name that clients give to logical queues.
	LogicalBrokerPrefix = "__syslo__"

	// GlobalScope is the scope of a static topic that names none.
	GlobalScope = "__global__"
)

// QueueMapping is one broker's part of a static topic. With HostedQueues it is a
// statictopic.TopicQueueMappingDetail, and without them the TopicQueueMappingInfo of a route. It is
// shared, and must not be changed, once it is in a TopicConfig.
type QueueMapping struct {
	BrokerName   string                       `json:"bname"`
	CurrIDMap    map[int32]int32              `json:"currIdMap"` // physical by logical id
	Dirty        bool                         `json:"dirty"`
	Epoch        int64                        `json:"epoch"`
	HostedQueues map[int32][]QueueMappingItem `json:"hostedQueues,omitempty"` // by logical id
	Scope        string                       `json:"scope"`
	Topic        string                       `json:"topic"`
	TotalQueues  int32                        `json:"totalQueues"` // on all brokers
}

func (m *QueueMapping) setDefaults() { *m = QueueMapping{Scope: GlobalScope} }

// QueueMappingItem is a range of a logical queue in one physical queue (LogicQueueMappingItem). A
// queue that has never moved has a single one.
type QueueMappingItem struct {
	BrokerName  string `json:"bname"`
	EndOffset   int64  `json:"endOffset"` // -1 while it is written
	Gen         int32  `json:"gen"`
	LogicOffset int64  `json:"logicOffset"`
	QueueID     int32  `json:"queueId"`
	StartOffset int64  `json:"startOffset"`
	TimeOfEnd   int64  `json:"timeOfEnd"`
	TimeOfStart int64  `json:"timeOfStart"`
}

func (i *QueueMappingItem) setDefaults() {
	*i = QueueMappingItem{EndOffset: -1, TimeOfEnd: -1, TimeOfStart: -1}
}

// Info returns the form of m that a route has (TopicQueueMappingDetail.cloneAsMappingInfo).
func (m *QueueMapping) Info() QueueMapping {
	info := *m
	if m.HostedQueues == nil {
		return info
	}
	info.HostedQueues = nil
	info.CurrIDMap = make(map[int32]int32, len(m.HostedQueues))
	for id, items := range m.HostedQueues {
		if n := len(items); n > 0 && items[n-1].BrokerName == m.BrokerName {
			info.CurrIDMap[id] = items[n-1].QueueID
		}
	}
	return info
}

// LogicalQueues returns the queues of all brokers as a consumer sees them
// (TopicQueueMappingUtils.getMockBrokerName).
func (m *QueueMapping) LogicalQueues() QueueData {
	name := LogicalBrokerPrefix + strings.TrimPrefix(m.Scope, "__")
	return QueueData{BrokerName: name, Perm: PermRead, ReadQueueNums: m.TotalQueues}
}

// Add puts a topic into w, whose layout has the mappings apart from the topics. detailed selects
// the form for a slave, and not that for a name server.
func (w *TopicConfigSerializeWrapper) Add(config TopicConfig, detailed bool) {
	if w.TopicConfigTable == nil {
		w.TopicConfigTable = map[string]TopicConfig{}
		w.TopicQueueMappingDetailMap = map[string]QueueMapping{}
		w.TopicQueueMappingInfoMap = map[string]QueueMapping{}
	}
	if m := config.Mapping; m != nil && detailed {
		w.TopicQueueMappingDetailMap[config.TopicName] = *m
	} else if m != nil {
		w.TopicQueueMappingInfoMap[config.TopicName] = m.Info()
	}
	config.Mapping = nil
	w.TopicConfigTable[config.TopicName] = config
}

// Topic is the inverse of Add.
func (w *TopicConfigSerializeWrapper) Topic(name string) TopicConfig {
	config := w.TopicConfigTable[name]
	config.TopicName = name
	config.Mapping = nil
	if m, ok := w.TopicQueueMappingDetailMap[name]; ok {
		config.Mapping = new(m)
	} else if m, ok := w.TopicQueueMappingInfoMap[name]; ok {
		config.Mapping = new(m)
	}
	return config
}

// NamesPhysicalQueue reports whether LogicalField is false.
func (c *Command) NamesPhysicalQueue() bool {
	value, _ := c.GetExt(LogicalField)
	return string(value) == "false"
}

// WithField returns a copy of an unsigned request frame with one more field, such as LogicalField.
func WithField(frame []byte, name, value string) ([]byte, error) {
	var c Command
	if err := new(Decoder).Decode(frame[min(4, len(frame)):], &c); err != nil {
		return nil, err
	}
	fields := addExt(slices.Clone(c.ExtTable()), []byte(name), []byte(value))
	c.HasExt = true
	c.ext = ExtIter{table: fields}
	return AppendCommand(nil, &c), nil
}
