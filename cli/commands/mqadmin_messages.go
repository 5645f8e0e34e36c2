package commands

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/wire"
)

func (m *mqadmin) sendMessage() *cobra.Command {
	var o admin.ProduceOptions
	var topic, body, keys, broker string
	var traced boolWord
	cmd, flags := m.sub("sendMessage", "Send a message", func(ctx context.Context) error {
		switch {
		case o.Queue != admin.AllQueues && broker == "":
			return admin.Usagef("-i needs -b, the name of the broker that has the queue")
		case bool(traced):
			return admin.Usagef("this mqadmin cannot send message traces; leave out -m")
		}
		o.Keys = strings.Fields(keys)
		p, err := m.Only(broker).NewProducer(topic, o)
		if err != nil {
			return err
		}
		if err := p.Connect(ctx); err != nil {
			return err
		}
		sent, err := p.Send(ctx, []byte(body))
		if err != nil {
			return err
		}
		const columns = "%-32v  %-4v  %-20v    %v"
		m.out.Line(columns, "#Broker Name", "#QID", "#Send Result", "#MsgId")
		m.out.Line(columns, sent.Broker, sent.Queue, "SEND_OK", sent.ID)
		return nil
	})
	flags.StringVarP(&topic, "topic", "t", "", "the `TOPIC`")
	flags.StringVarP(&body, "body", "p", "", "the `TEXT` of the message")
	flags.StringVarP(&keys, "key", "k", "", "the message's `KEYS`, separated by spaces")
	flags.StringVarP(&o.Tag, "tags", "c", "", "its `TAG`")
	flags.StringVarP(&broker, "broker", "b", "", "send to the broker with this `NAME`")
	flags.Int32VarP(&o.Queue, "qid", "i", admin.AllQueues, "with -b, send to the queue with this `ID`")
	flags.VarP(&traced, "msgTraceEnable", "m", "send a message trace; only false is supported")
	return requiring(cmd, "topic", "body")
}

// offsetReset is the command line of resetOffsetByTime.
type offsetReset struct {
	group, topic, time string
	queue              int32
	offset             int64 // -1 to use time
	force              boolWord
}

func (m *mqadmin) resetOffsetByTime() *cobra.Command {
	r := offsetReset{force: true}
	cmd, flags := m.sub("resetOffsetByTime", "Reset the offsets of a consumer group to a time",
		func(ctx context.Context) error { return m.reset(ctx, r) })
	flags.StringVarP(&r.group, "group", "g", "", "the `GROUP`")
	flags.StringVarP(&r.topic, "topic", "t", "", "the `TOPIC`")
	flags.StringVarP(&r.time, "timestamp", "s", "", "the `TIME`: now, milliseconds since 1970, or yyyy-MM-dd#HH:mm:ss:SSS")
	flags.VarP(&r.force, "force", "f", "if false, only move offsets back, so that no message is skipped")
	flags.StringVarP(&m.brokerAddr, "broker", "b", "", "reset only on the broker at this `ADDRESS`")
	queueFlag(flags, &r.queue, "reset only the queue with this `ID` (default: all queues)")
	flags.Int64VarP(&r.offset, "offset", "o", -1, "with -b and -q, move to this `OFFSET` instead")
	flags.StringVarP(&m.onlyCluster, "cluster", "c", "", "reset only on the brokers of this `CLUSTER`")
	return requiring(cmd, "group", "topic", "timestamp")
}

// position returns where to move, and the time in ms as Apache prints it.
func (r offsetReset) position() (to admin.Position, millis int64, err error) {
	millis, err = strconv.ParseInt(r.time, 10, 64)
	if r.time == "now" {
		millis = time.Now().UnixMilli()
	} else if err != nil {
		// Go reads a fraction only after a period.
		text := r.time
		if i := strings.LastIndexByte(text, ':'); i >= 0 {
			text = text[:i] + "." + text[i+1:]
		}
		at, err := time.ParseInLocation("2006-01-02#15:04:05.000", text, time.Local)
		if err != nil {
			return to, 0, admin.Usagef("invalid time %q: expected now, milliseconds or yyyy-MM-dd#HH:mm:ss:SSS", r.time)
		}
		millis = at.UnixMilli()
	}
	isEnd := r.time == "now" || millis == -1
	switch {
	case r.offset >= 0:
		err = to.Set(fmt.Sprint(r.offset))
	case isEnd && bool(r.force):
		err = to.Set("end") // the broker's clock may be ahead of ours
	case isEnd:
		// Reset to the current time instead of the end, because a reset to the end would also skip
		// the group's retries.
		err = to.Set("0s")
	default:
		err = to.Set(time.UnixMilli(millis).UTC().Format(time.RFC3339Nano))
	}
	return to, millis, err
}

func (m *mqadmin) reset(ctx context.Context, r offsetReset) error {
	isOneQueue := m.brokerAddr != "" && r.queue != admin.AllQueues
	if r.offset >= 0 && !isOneQueue {
		return admin.Usagef("-o needs -b and -q")
	}
	to, millis, err := r.position()
	if err != nil {
		return err
	}
	broker, err := m.brokerNameOfAddr(ctx)
	if err != nil {
		return err
	}
	plan, err := m.Only(broker).PlanSeek(ctx, r.group, []string{r.topic}, &admin.SeekOptions{To: to, Queue: r.queue, AddTopics: true})
	if err != nil {
		return err
	}
	if !r.force {
		if plan.IsLite() {
			return admin.Usagef("group %s consumes lite topics, whose offsets can only be reset all together; leave out -f", r.group)
		}
		plan.Moves = slices.DeleteFunc(plan.Moves, func(move admin.Move) bool { return move.From != nil && move.To > *move.From })
	}
	if err := plan.Apply(ctx); err != nil {
		return err
	}
	if plan.Remaining != "" {
		m.note("%s", plan.Remaining)
	}
	const start = "start reset consumer offset by specified, group[%s], topic[%s], %s, timestamp(string)[%s], timestamp(long)[%d]"
	if isOneQueue {
		m.out.Line(start, r.group, r.topic, fmt.Sprintf("queueId[%d], broker[%s]", r.queue, m.brokerAddr), r.time, millis)
		for _, move := range plan.Moves {
			m.out.Line("reset consumer offset to %d", move.To)
		}
		return nil
	}
	const columns = "%-40.32v  %-40v  %-40v"
	m.out.Line(start, r.group, r.topic, fmt.Sprintf("force[%t]", r.force), r.time, millis)
	m.out.Line(columns, "#brokerName", "#queueId", "#offset")
	for _, move := range plan.Moves {
		m.out.Line(columns, move.Broker, move.Queue, move.To)
	}
	return nil
}

// brokerNameOfAddr returns the name of the broker of -b, or "" without that flag. It asks the
// broker, because the address need not be the advertised one.
func (m *mqadmin) brokerNameOfAddr(ctx context.Context) (string, error) {
	if m.brokerAddr == "" {
		return "", nil
	}
	// With -b, targets only returns that address and sends no request, so it cannot fail.
	brokers, _ := m.targets(ctx, onlyMasters)
	settings, err := m.Settings(ctx, brokers[0])
	if err == nil && settings["brokerName"] == "" {
		err = fmt.Errorf("%s does not report its brokerName", brokers[0])
	}
	return settings["brokerName"], err
}

func (m *mqadmin) consumerConnection() *cobra.Command {
	var h wire.ConsumerGroupRequestHeader
	cmd, flags := m.sub("consumerConnection", "Show the members of a group, and its subscriptions", func(ctx context.Context) error {
		find := m.Brokers
		if m.brokerAddr != "" {
			find = func(ctx context.Context) ([]admin.Server, error) { return m.targets(ctx, onlyMasters) }
		}
		brokers, err := find(ctx)
		if err != nil {
			return err
		}
		members, err := m.Members(ctx, brokers, h.ConsumerGroup)
		if err != nil {
			return err
		}
		if len(members) == 0 {
			return fmt.Errorf("group %s has no members online", h.ConsumerGroup)
		}
		return m.printConnections(ctx, h, members)
	})
	flags.StringVarP(&h.ConsumerGroup, "consumerGroup", "g", "", "the `GROUP`")
	flags.StringVarP(&m.brokerAddr, "brokerAddr", "b", "", "ask only the broker at this `ADDRESS`")
	return requiring(cmd, "consumerGroup")
}

func (m *mqadmin) printConnections(ctx context.Context, h wire.ConsumerGroupRequestHeader, members []admin.Member) error {
	var group struct { // body.ConsumerConnection
		ConsumeType      string `json:"consumeType"`
		MessageModel     string `json:"messageModel"`
		ConsumeFromWhere string `json:"consumeFromWhere"`
	}
	if err := m.Get(ctx, members[0].Broker, wire.RequestGetConsumerConnectionList, h, &group); err != nil {
		return err
	}
	const columns = "%-36s %-22s %-10s %s"
	m.out.Line(columns, "#ClientId", "#ClientAddr", "#Language", "#Version")
	for _, member := range members {
		m.out.Line(columns, member.ClientID, member.Addr, member.Language, javaVersion(member.Version))
	}
	m.out.Line("")
	m.out.Line("Below is subscription:")
	m.out.Line("%-20s %s", "#Topic", "#SubExpression")
	for _, topic := range slices.Sorted(maps.Keys(members[0].Subscriptions)) {
		m.out.Line("%-20s %s", topic, members[0].Subscriptions[topic])
	}
	m.out.Line("")
	m.out.Line("ConsumeType: %s", group.ConsumeType)
	m.out.Line("MessageModel: %s", group.MessageModel)
	m.out.Line("ConsumeFromWhere: %s", group.ConsumeFromWhere)
	return nil
}

// javaVersion returns the name of a version in MQVersion.
func javaVersion(version string) string {
	return "V" + strings.NewReplacer(".", "_", "-", "_").Replace(version)
}
