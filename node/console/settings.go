package console

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/internal/output"
)

type groupSettings struct {
	Broker      string            `json:"broker"`
	Paused      bool              `json:"paused"`
	Orderly     bool              `json:"orderly"`
	Retries     int32             `json:"retries"`
	RetryPolicy string            `json:"retryPolicy"`
	Attributes  map[string]string `json:"attributes"`
}

var groupSettingsView = view[groupSettings]{"group-settings", func(l *local) (p part[groupSettings]) {
	name := l.query.Get("group")
	if g := l.view.FindGroup(name); g != nil && l.rights.group(name) {
		c := g.Config()
		p.Items = []groupSettings{{l.name, !c.ConsumeEnable, c.ConsumeMessageOrderly, c.RetryMaxTimes,
			c.GroupRetryPolicy.Type, c.Attributes}}
	}
	return p
}}

// GroupSettings lists the settings of a group on each broker.
func GroupSettings(r *Request) (any, error) {
	return pageOfOne(r, "group", groupSettingsView)
}

type liteTopic struct {
	Name   string              `json:"name"`
	Broker string              `json:"broker"`
	First  message.QueueOffset `json:"first"`
	End    message.QueueOffset `json:"end"`
}

// A parent can have millions of lite topics, so q is the start of a name, which the store can find.
var liteTopicsView = view[liteTopic]{"lite-topics", func(l *local) (p part[liteTopic]) {
	parent := l.topic()
	if parent == nil {
		return p
	}
	list, err := l.view.LiteTopics(parent.Name(), l.query.Get("q"), liteTopicsMax+1)
	if err != nil {
		p.Problem = fmt.Sprint("its lite topics cannot be read: ", err)
	}
	if len(list) > liteTopicsMax {
		p.Problem = fmt.Sprintf("only the first %d lite topics are listed; enter the start of a name", liteTopicsMax)
		list = list[:liteTopicsMax]
	}
	for _, r := range list {
		p.Items = append(p.Items, liteTopic{r.Name, l.name, r.First, r.End})
	}
	return p
}}

// LiteTopics lists the lite topics of a parent on each broker.
func LiteTopics(r *Request) (any, error) {
	if err := r.require("topic"); err != nil {
		return nil, err
	}
	return pageOf(r, liteTopicsView.gather(r), nil), nil
}

// pairs returns the lines of a text field that are not blank, each of which should be NAME=VALUE.
// It trims names and values, because the pages would not show a space that was typed around them.
func pairs(text string) (list []string) {
	for line := range strings.Lines(text) {
		if name, value, isPair := strings.Cut(line, "="); isPair {
			list = append(list, strings.TrimSpace(name)+"="+strings.TrimSpace(value))
		} else if line = strings.TrimSpace(line); line != "" {
			list = append(list, line) // package admin rejects it
		}
	}
	return list
}

// topicOptions returns the settings in the fields of a change.
func (r *changeRun) topicOptions() (admin.TopicOptions, error) {
	o := admin.TopicOptions{Kind: r.Type, Perm: r.Perm, Attributes: pairs(r.Attributes)}
	if r.Queues == "" {
		return o, nil
	}
	queues, err := strconv.ParseInt(r.Queues, 10, 32)
	if err != nil || queues < 1 {
		return o, admin.ErrQueueCount
	}
	o.Queues = int32(queues)
	return o, nil
}

// edits describes the fields of a change that are not empty, from alternating names and values.
func (r *changeRun) edits(fields ...string) (list []string) {
	for i := 0; i < len(fields); i += 2 {
		if fields[i+1] != "" {
			list = append(list, fmt.Sprintf("%s = %.40s", fields[i], fields[i+1]))
		}
	}
	for _, line := range pairs(r.Attributes) {
		key, value, _ := strings.Cut(line, "=")
		list = append(list, fmt.Sprintf("%.100s = %.100s", key, cmp.Or(value, "(none)")))
	}
	return list
}

func (r *changeRun) updateTopic(ctx context.Context) error {
	o, err := r.topicOptions()
	if err = cmp.Or(r.addSubject("topic", r.Topic), err); err != nil {
		return err
	}
	edits := r.edits("queues", r.Queues, "permission", r.Perm, "type", r.Type)
	if len(edits) == 0 {
		return nil
	}
	plan, err := r.session.PlanTopicUpdate(ctx, r.Topic, o)
	if err != nil {
		return err
	}
	action := "change topic " + r.Topic + ": " + strings.Join(edits, ", ")
	if err := r.confirm(strings.Join(append([]string{action}, plan.Losses...), ", and so "), plan.Brokers...); err != nil {
		return err
	}

	if err := plan.Apply(ctx); err != nil {
		return err
	}
	r.out.Line("updated topic %s on %s", r.Topic, strings.Join(admin.BrokerNamesOf(plan.Brokers), ", "))
	return nil
}

func (r *changeRun) deleteTopic(ctx context.Context) error {
	if err := r.addSubject("topic", r.Topic); err != nil {
		return err
	}
	// The question must count all the messages, so no catalog may stand in for a broker.
	if err := r.session.Begin(ctx, admin.OnEachBroker); err != nil {
		return err
	}
	route, err := r.session.Route(ctx, r.Topic)
	if err != nil {
		return err
	}
	brokers := admin.BrokersOf(route)
	contents, err := r.session.DescribeContents(ctx, brokers, r.Topic)
	if err = cmp.Or(err, r.session.ConnectNameServers()); err != nil {
		return err
	}
	names := strings.Join(admin.BrokerNamesOf(brokers), ", ")
	if err := r.confirm(fmt.Sprintf("delete topic %s with %s from %s", r.Topic, contents, names), brokers...); err != nil {
		return err
	}

	if err := r.session.RemoveTopic(ctx, brokers, r.Topic); err != nil {
		return err
	}
	r.out.Line("deleted topic %s from %s", r.Topic, names)
	return nil
}

func (r *changeRun) updateGroup(ctx context.Context) error {
	attributes, err := admin.AttributeChanges(pairs(r.Attributes))
	if err = cmp.Or(r.addSubject("group", r.Group), err); err != nil {
		return err
	}
	retries, err := strconv.ParseUint(cmp.Or(r.Retries, "0"), 10, 31)
	if err != nil {
		return invalid("invalid number of retries %.40q: expected 0 or more", r.Retries)
	}
	edits := r.edits("retries", r.Retries, "orderly", output.Optional(r.Orderly, ""), "paused", output.Optional(r.Paused, ""))
	if len(edits) == 0 {
		return nil
	}
	if err := r.session.Begin(ctx, admin.ForAllMembers); err != nil {
		return err
	}
	brokers, table, err := r.session.FindGroup(ctx, r.Group)
	if err != nil {
		return err
	}
	if err := r.confirm("change group "+r.Group+": "+strings.Join(edits, ", "), brokers...); err != nil {
		return err
	}

	err = r.session.Change(brokers, func(b admin.Server) error {
		config := table[r.Group][b]
		// In an update, Attributes lists only the changes, and not the group's present values.
		config.Attributes = attributes
		if r.Retries != "" {
			config.RetryMaxTimes = int32(retries)
		}
		if r.Orderly != nil {
			config.SetOrderly(*r.Orderly)
		}
		if r.Paused != nil {
			config.ConsumeEnable = !*r.Paused
		}
		return r.session.PutGroup(ctx, b, config)
	})
	if err != nil {
		return err
	}
	r.out.Line("updated group %s on %s", r.Group, strings.Join(admin.BrokerNamesOf(brokers), ", "))
	return nil
}
