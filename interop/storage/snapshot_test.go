//go:build full

package storage

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// snapshot maps queries about a store to their results. Brokers that serve the same contents have
// equal snapshots.
type snapshot map[string]string

// observer builds a snapshot.
type observer struct {
	c        *interop.RawClient
	snapshot snapshot
	queried  map[string]bool // key queries already sent
}

// testTopic reports whether name is a topic of the test or a system topic that holds its messages.
func testTopic(name string) bool {
	switch name {
	case message.ScheduleTopic, "RMQ_SYS_TRANS_HALF_TOPIC", "rmq_sys_wheel_timer":
		return true
	}
	return strings.HasPrefix(strings.TrimPrefix(name, "%RETRY%"), "Cross")
}

// takeSnapshot queries topics, groups, consumer offsets, queue bounds, searches by time, and every
// message by queue, key and commit log offset.
func takeSnapshot(addr string) (snapshot, error) {
	c, err := interop.DialRaw(addr)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	o := &observer{c: c, snapshot: snapshot{}, queried: map[string]bool{}}
	topics, err := o.topics()
	if err != nil {
		return nil, err
	}
	if err := o.table("group", wire.RequestGetAllSubscriptionGroupConfig, "subscriptionGroupTable", nil); err != nil {
		return nil, err
	}
	if err := o.table("consumer offsets", wire.RequestGetAllConsumerOffset, "offsetTable", nil); err != nil {
		return nil, err
	}
	for topic, queues := range topics {
		for id := range queues {
			if err := o.queue(topic, id); err != nil {
				return nil, fmt.Errorf("%s-%d: %w", topic, id, err)
			}
		}
	}
	return o.snapshot, nil
}

// table records each entry of a table in a JSON response, with its fields sorted.
func (o *observer) table(what string, code wire.RequestCode, member string, each func(name string, value map[string]any)) error {
	cmd, err := o.c.Call(code, nil, nil)
	if err != nil {
		return err
	}
	var body map[string]json.RawMessage
	var table map[string]map[string]any
	if err := interop.UnmarshalFastjson(cmd.Body, &body); err != nil {
		return fmt.Errorf("code %d: %w", code, err)
	}
	if err := json.Unmarshal(body[member], &table); err != nil {
		return fmt.Errorf("code %d: %w", code, err)
	}
	for name, value := range table {
		if each != nil {
			each(name, value)
		}
		if !testTopic(name) || name == message.ScheduleTopic {
			continue
		}
		text, err := json.Marshal(value)
		if err != nil {
			return err
		}
		o.snapshot[what+" "+name] = string(text)
	}
	return nil
}

// topics returns how many queues each topic has.
func (o *observer) topics() (map[string]int32, error) {
	queues := map[string]int32{}
	err := o.table("topic", wire.RequestGetAllTopicConfig, "topicConfigTable", func(name string, value map[string]any) {
		if testTopic(name) {
			read, _ := value["readQueueNums"].(float64)
			write, _ := value["writeQueueNums"].(float64)
			queues[name] = int32(max(read, write))
		}
	})
	return queues, err
}

// offset sends a request whose response is an offset.
func (o *observer) offset(code wire.RequestCode, header any) (int64, error) {
	cmd, err := o.c.Call(code, header, nil)
	if err != nil {
		return 0, err
	}
	var h wire.OffsetResponseHeader
	if cmd.Code != 0 {
		return 0, fmt.Errorf("code %d: response %d %s", code, cmd.Code, cmd.Remark)
	}
	return h.Offset, decodeOffset(cmd, &h)
}

func decodeOffset(cmd *wire.Command, h *wire.OffsetResponseHeader) error {
	return wire.DecodeHeader(cmd, h)
}

func (o *observer) queue(topic string, id int32) error {
	least, err := o.offset(wire.RequestGetMinOffset, &wire.TopicQueueRequestHeader{Topic: topic, QueueID: id})
	if err != nil {
		return err
	}
	most, err := o.offset(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: topic, QueueID: id})
	if err != nil {
		return err
	}
	o.snapshot[fmt.Sprintf("queue %s-%d", topic, id)] = fmt.Sprintf("from %d to %d", least, most)
	if least == most {
		return nil
	}
	type lookup struct {
		view message.View // its slices are not valid
		keys []string
		uniq string
		sum  string
	}
	var found []lookup
	next, err := o.c.ReadQueue(topic, id, least, func(v *message.View) error {
		q := lookup{view: *v, sum: recordSum(v)}
		keys, _ := message.GetProperty(v.Properties, message.PropertyKeys)
		uniq, _ := message.GetProperty(v.Properties, message.PropertyUniqKey)
		q.keys, q.uniq = strings.Fields(string(keys)), string(uniq)
		found = append(found, q)
		return nil
	})
	if err != nil {
		return err
	}
	if next != most {
		return fmt.Errorf("messages end at %d, the queue at %d", next, most)
	}
	times := map[message.Millis]bool{}
	for i := range found {
		q := &found[i]
		o.snapshot[fmt.Sprintf("message %s-%d at %d", topic, id, q.view.QueueOffset)] = q.sum
		if i%7 == 0 || i == len(found)-1 {
			for d := message.Millis(-1); d <= 1; d++ {
				times[q.view.StoreTimestamp+d] = true
			}
		}
		cmd, err := o.c.Call(wire.RequestViewMessageByID,
			&wire.ViewMessageRequestHeader{Topic: &topic, Offset: int64(q.view.PhyOffset)}, nil)
		if err != nil {
			return err
		}
		var v message.View
		if cmd.Code != 0 || message.ParseView(cmd.Body, &v) != nil || recordSum(&v) != q.sum {
			return fmt.Errorf("the record at commit log offset %d differs from queue offset %d: code %d %s",
				q.view.PhyOffset, q.view.QueueOffset, cmd.Code, cmd.Remark)
		}
		for _, key := range q.keys {
			if err := o.byKey(topic, key, false); err != nil {
				return err
			}
		}
		if q.uniq != "" {
			if err := o.byKey(topic, q.uniq, true); err != nil {
				return err
			}
		}
	}
	for t := range times {
		for _, boundary := range []string{"LOWER", "UPPER"} {
			at, err := o.offset(wire.RequestSearchOffsetByTimestamp,
				&wire.SearchOffsetRequestHeader{Topic: topic, QueueID: id, Timestamp: int64(t), BoundaryType: &boundary})
			if err != nil {
				return err
			}
			o.snapshot[fmt.Sprintf("search %s %s-%d at time %d", boundary, topic, id, t)] = fmt.Sprint(at)
		}
	}
	return nil
}

// recordSum returns a fingerprint that covers every field of a record.
func recordSum(v *message.View) string {
	fixed := *v
	fixed.Topic, fixed.Body, fixed.Properties = nil, nil, nil
	sum := sha256.New()
	sum.Write(v.Body)
	return fmt.Sprintf("%+v topic %q properties %q body of %d bytes %x", fixed, v.Topic, v.Properties, len(v.Body), sum.Sum(nil)[:8])
}

// byKey records the commit log offsets of the topic's messages with the key.
func (o *observer) byKey(topic, key string, unique bool) error {
	lookup := fmt.Sprintf("key %s %q unique %v", topic, key, unique)
	if o.queried[lookup] {
		return nil
	}
	o.queried[lookup] = true
	cmd, err := o.c.Call(wire.RequestQueryMessage,
		&wire.QueryMessageRequestHeader{Topic: topic, Key: key, MaxNum: 64, EndTimestamp: math.MaxInt64,
			UniqueKeyQuery: new(unique)}, nil)
	// peregrine validates its index in the background after startup, and reports that in the
	// remark.
	for until := time.Now().Add(interop.IndexMax); err == nil && bytes.Contains(cmd.Remark, []byte("the index is incomplete")) &&
		time.Now().Before(until); {
		time.Sleep(50 * time.Millisecond)
		cmd, err = o.c.Call(wire.RequestQueryMessage,
			&wire.QueryMessageRequestHeader{Topic: topic, Key: key, MaxNum: 64, EndTimestamp: math.MaxInt64,
				UniqueKeyQuery: new(unique)}, nil)
	}
	if err != nil {
		return err
	}
	// Apache also returns hash collisions and duplicates. Filter them as its clients do.
	at := map[message.PhyOffset]bool{}
	for body := cmd.Body; len(body) > 0; {
		var v message.View
		if err := message.ParseView(body, &v); err != nil {
			return err
		}
		body = body[v.Size:]
		name := message.PropertyKeys
		if unique {
			name = message.PropertyUniqKey
		}
		value, _ := message.GetProperty(v.Properties, name)
		if string(v.Topic) == topic && (string(value) == key || !unique && slices.Contains(strings.Fields(string(value)), key)) {
			at[v.PhyOffset] = true
		}
	}
	o.snapshot[lookup] = fmt.Sprintf("response %d: %v", cmd.Code, slices.Sorted(maps.Keys(at)))
	return nil
}

// count returns the number of entries of one kind.
func (f snapshot) count(what string) (n int) {
	for name := range f {
		if strings.HasPrefix(name, what+" ") {
			n++
		}
	}
	return n
}

// diffSnapshots returns the sorted differences between two snapshots.
func diffSnapshots(before, after snapshot) (list []string) {
	for name, was := range before {
		if is, there := after[name]; !there {
			list = append(list, name+": gone; it was "+was)
		} else if is != was {
			list = append(list, name+": "+is+"; it was "+was)
		}
	}
	for name, is := range after {
		if _, there := before[name]; !there {
			list = append(list, name+": new: "+is)
		}
	}
	slices.Sort(list)
	return list
}
