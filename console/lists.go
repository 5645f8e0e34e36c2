package console

import (
	"cmp"
	"net/http"
	"slices"
	"strings"

	"peregrine/broker/groups"
	"peregrine/broker/monitor"
	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/internal/message"
)

type topic struct {
	Name        string `json:"name"`
	Type        string `json:"type"` // the attribute message.type, or ""
	Queues      int32  `json:"queues"`
	Readable    bool   `json:"readable"`
	Writable    bool   `json:"writable"`
	Retained    int64  `json:"retained"`
	MessagesIn  int64  `json:"messagesIn"`
	BytesIn     int64  `json:"bytesIn"`
	MessagesOut int64  `json:"messagesOut"`
}

func queueCount(t *topics.Topic) int32 {
	return min(max(t.Config().ReadQueueNums, t.Config().WriteQueueNums, 0), topics.QueueNumsMax)
}

// Topics lists the topics. System and retry topics need system=true.
func (c *Console) Topics(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		retained, delivered := r.view.Retained(), map[string]int64{}
		for _, t := range r.view.Traffic() {
			delivered[t.Topic] += t.Messages
		}
		var all []topic
		for _, t := range r.view.Topics() {
			name, config := t.Name(), t.Config()
			if !r.matches(name) || r.query.Get("system") != "true" && (t.IsSystem() || strings.HasPrefix(name, topics.RetryPrefix)) {
				continue
			}
			var in stats.Counts
			for kind := range stats.MessageTypes {
				t.Traffic.Received[kind].Load().AddTo(&in)
			}
			all = append(all, topic{Name: name, Type: config.Attributes["message.type"], Queues: queueCount(t),
				Readable: config.Perm&topics.PermRead != 0, Writable: config.Perm&topics.PermWrite != 0,
				Retained: retained[name], MessagesIn: int64(in.Count), BytesIn: in.Sum, MessagesOut: delivered[name]})
		}
		return pageOf(r, all, map[string]func(topic) int64{
			"retained":   func(t topic) int64 { return t.Retained },
			"messagesIn": func(t topic) int64 { return t.MessagesIn },
		}), nil
	})
}

type queue struct {
	ID         message.QueueID     `json:"id"`
	First      message.QueueOffset `json:"first"`
	End        message.QueueOffset `json:"end"`
	LastStored message.Millis      `json:"lastStored"`
}

// topic returns the topic that the parameter of that name selects.
func (r *request) topic() (*topics.Topic, error) {
	name := r.query.Get("topic")
	if name == "" {
		return nil, invalid("topic is required")
	}
	if t := r.view.Topic(name); t != nil {
		return t, nil
	}
	return nil, notFound("there is no topic %.255q", name)
}

// Queues lists the queues of a topic.
func (c *Console) Queues(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		t, err := r.topic()
		if err != nil {
			return nil, err
		}
		p := pageOf(r, make([]queue, queueCount(t)), nil)
		for i := range p.Items {
			id := message.QueueID(p.Offset + i)
			q := r.view.Queue(t.Name(), id)
			p.Items[i] = queue{id, q.First, q.End, q.LastStored}
		}
		return p, nil
	})
}

// consumption is the state of a group, or of one of its subscriptions.
type consumption struct {
	Lag         int64           `json:"lag"`
	InFlight    int64           `json:"inFlight"`
	LagAge      *message.Millis `json:"lagAge"` // null if there was no time to read it
	MessagesOut int64           `json:"messagesOut"`
	DeadLetters int64           `json:"deadLetters"`
}

type group struct {
	Name         string `json:"name"`
	Mode         string `json:"mode"`
	Broadcasting bool   `json:"broadcasting"`
	Members      int    `json:"members"`
	Topics       int    `json:"topics"`
	Rebalances   uint64 `json:"rebalances"`
	consumption
}

// Groups lists the subscription groups. Predefined ones need system=true, unless they are in use.
func (c *Console) Groups(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		progress, leftOut := r.view.Progress(func(s monitor.Subscription) bool { return r.matches(s.Group) })
		byName := map[string]*group{}
		var all []*group
		for _, g := range r.view.Groups() {
			if !r.matches(g.Name) {
				continue
			}
			item := &group{Name: g.Name, Mode: g.Mode(), Members: g.Members}
			if g.Online != nil {
				item.Broadcasting = g.Online.Broadcasting()
				item.Rebalances = g.Online.Rebalances()
			} else if r.query.Get("system") != "true" && (groups.IsPredefined(g.Name) || r.view.IsSystem("", g.Name)) {
				continue
			}
			all = append(all, item)
			byName[g.Name] = item
		}
		var lag int64
		for _, p := range progress {
			if g := byName[p.Group]; g != nil {
				g.Lag += p.Lag()
				g.InFlight += p.InFlight
				lag += p.Lag()
				if !p.Retry {
					g.Topics++
				}
			}
		}
		for _, t := range r.view.Traffic() {
			if g := byName[t.Group]; g != nil {
				g.MessagesOut += t.Messages
				g.DeadLetters += t.DeadLetters
			}
		}
		result := pageOf(r, all, map[string]func(*group) int64{
			"lag":         func(g *group) int64 { return g.Lag },
			"deadLetters": func(g *group) int64 { return g.DeadLetters },
		})
		result.LeftOut = leftOut
		addAges(r.view, result.Items, progress)
		return struct {
			*page[*group]
			Lag int64 `json:"lag"` // of all pages
		}{result, lag}, nil
	})
}

// addAges reads the ages for the groups of one page. It overwrites progress.
func addAges(view *monitor.Monitor, items []*group, progress []monitor.Progress) {
	shown := map[string]*group{}
	for _, g := range items {
		shown[g.Name] = g
		g.LagAge = new(message.Millis)
	}
	progress = slices.DeleteFunc(progress, func(p monitor.Progress) bool { return shown[p.Group] == nil })
	view.AddAges(progress)
	for _, p := range progress {
		if g := shown[p.Group]; !p.HasAges {
			g.LagAge = nil
		} else if g.LagAge != nil {
			*g.LagAge = max(*g.LagAge, p.LagAge)
		}
	}
}

type subscription struct {
	Group  string `json:"group"`
	Topic  string `json:"topic"`
	Retry  bool   `json:"retry"`
	Filter string `json:"filter"` // "" if the group has no members
	consumption
}

// selects applies the parameters group and topic.
func (r *request) selects(s monitor.Subscription) bool {
	return cmp.Or(r.query.Get("group"), s.Group) == s.Group && cmp.Or(r.query.Get("topic"), s.Topic) == s.Topic
}

// Subscriptions lists the progress by group and topic.
func (c *Console) Subscriptions(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		all, leftOut := r.view.Progress(r.selects)
		shown := pageOf(r, all, map[string]func(monitor.Progress) int64{"lag": func(p monitor.Progress) int64 { return p.Lag() }})
		r.view.AddAges(shown.Items)
		traffic := map[monitor.Subscription]monitor.Traffic{}
		for _, t := range r.view.Traffic() {
			traffic[t.Subscription] = t
		}
		result := &page[subscription]{Time: shown.Time, Total: shown.Total, Offset: shown.Offset, Items: []subscription{}, LeftOut: leftOut}
		for _, p := range shown.Items {
			t, filter := traffic[p.Subscription], r.view.Filter(p.Group, p.Topic)
			item := subscription{p.Group, p.Topic, p.Retry, filter[:min(len(filter), expressionBytesMax)],
				consumption{Lag: p.Lag(), InFlight: p.InFlight, MessagesOut: t.Messages, DeadLetters: t.DeadLetters}}
			if p.HasAges {
				item.LagAge = &p.LagAge
			}
			result.Items = append(result.Items, item)
		}
		return result, nil
	})
}

type queueOffsets struct {
	Topic     string              `json:"topic"`
	Retry     bool                `json:"retry"`
	Queue     message.QueueID     `json:"queue"`
	Committed message.QueueOffset `json:"committed"`
	Delivered message.QueueOffset `json:"delivered"`
	End       message.QueueOffset `json:"end"`
	Lag       int64               `json:"lag"`
}

// Offsets lists a group's offsets by queue.
func (c *Console) Offsets(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		if r.query.Get("group") == "" {
			return nil, invalid("group is required")
		}
		progress, leftOut := r.view.Progress(r.selects)
		var all []queueOffsets
		for _, p := range progress {
			for _, q := range p.Queues {
				lag := int64(q.End-q.Delivered) + q.InFlight
				all = append(all, queueOffsets{p.Topic, p.Retry, q.ID, q.Committed, q.Delivered, q.End, lag})
			}
		}
		result := pageOf(r, all, map[string]func(queueOffsets) int64{"lag": func(q queueOffsets) int64 { return q.Lag }})
		result.LeftOut = leftOut
		return result, nil
	})
}

type connection struct {
	ClientID string         `json:"clientId"`
	Address  string         `json:"address"`
	Protocol string         `json:"protocol"`
	Language string         `json:"language"`
	Version  string         `json:"version"`
	Idle     message.Millis `json:"idle"` // since its registration was renewed
	// Producers are producer groups or, for gRPC, topics. Both lists have at most namesMax names.
	Producers []string `json:"producers"`
	Consumers []string `json:"consumers"`
}

// Connections lists the clients of both protocols, or the members of a group.
func (c *Console) Connections(w http.ResponseWriter, r *http.Request) {
	c.serve(w, r, func(r *request) (any, error) {
		first := func(names []string) []string {
			slices.Sort(names)
			return append([]string{}, names[:min(len(names), namesMax)]...)
		}
		var all []connection
		for _, client := range r.view.Clients() {
			address, group := client.Remote.String(), r.query.Get("group")
			member := group == "" || slices.Contains(client.Consumers, group)
			if member && (r.matches(client.ID, address) || r.matches(client.Consumers...)) {
				all = append(all, connection{client.ID, address, client.Protocol(), client.Language.String(), client.Release(),
					message.SteadyNow() - client.LastSeen, first(client.Producers), first(client.Consumers)})
			}
		}
		return pageOf(r, all, nil), nil
	})
}
