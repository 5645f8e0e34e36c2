package console

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"mime"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/admin"
	"peregrine/admin/changetable"
	"peregrine/internal/output"
	"peregrine/perf"
	"peregrine/wire"
)

// change is the body of a request for a change. Each action uses some of the fields.
type change struct {
	Confirmed, AddTopic bool

	Topic, Group                                    string
	Body, Tag, Keys, Properties, Delay, ShardingKey string
	Queues, Type, Perm, Attributes                  string
	Retries                                         string
	Orderly, Paused                                 *bool
	Queue                                           string
	To                                              string
	ID                                              string
}

// action is a kind of change.
type action struct {
	// run checks the fields, calls confirm, and prints what it has done.
	run func(*changeRun, context.Context) error
	// request makes the change. The user needs its permission on the group, the topics, or both.
	request           wire.RequestCode
	onGroup, onTopics bool
}

// actions is read-only.
var actions = map[string]action{
	"send":         {run: (*changeRun).send, request: wire.RequestSendMessage, onTopics: true},
	"create-topic": {run: (*changeRun).createTopic, request: wire.RequestUpdateAndCreateTopic, onTopics: true},
	"update-topic": {run: (*changeRun).updateTopic, request: wire.RequestUpdateAndCreateTopic, onTopics: true},
	"delete-topic": {run: (*changeRun).deleteTopic, request: wire.RequestDeleteTopicInBroker, onTopics: true},
	"update-group": {run: (*changeRun).updateGroup, request: wire.RequestUpdateAndCreateSubscriptionGroup, onGroup: true},
	"seek":         {run: (*changeRun).seek, request: wire.RequestInvokeBrokerToResetOffset, onGroup: true, onTopics: true},
	"redrive":      {run: (*changeRun).redrive, request: wire.RequestRedeliver, onGroup: true},
	"redeliver":    {run: (*changeRun).redeliver, request: wire.RequestRedeliver, onGroup: true},
}

var actionsForAllBrokers = []string{"update-topic", "delete-topic", "update-group"}

// changeRun is one request for a change.
type changeRun struct {
	change
	session  *admin.Session
	out      *output.Printer
	subjects []string // the names of the group and the topic, for the audit log

	// These are for checkPermission. brokers is nil until the action has planned the change.
	topics  []string
	brokers []admin.Server

	messageID string // of the message that was sent
}

// question is the error of an action that has changed nothing, because it needs a confirmation. It
// describes the change in the imperative.
type question string

func (q question) Error() string { return "this would " + string(q) }

// confirm takes the description of a change, and the brokers that will make it.
func (r *changeRun) confirm(action string, brokers ...admin.Server) error {
	r.brokers = brokers
	if r.Confirmed {
		return nil
	}
	return question(action)
}

// addSubject checks the name of a topic or a group that the action changes.
func (r *changeRun) addSubject(kind, name string) error {
	r.subjects = append(r.subjects, name)
	if kind == "topic" {
		r.topics = append(r.topics, name)
	}
	return admin.CheckName(kind, name)
}

func (r *changeRun) send(ctx context.Context) error {
	if err := r.addSubject("topic", r.Topic); err != nil {
		return err
	}
	if r.Body == "" {
		return invalid("the body must not be empty")
	}
	delay, err := admin.ParseDuration(cmp.Or(r.Delay, "0"))
	if err != nil {
		return invalid("invalid delay %.40q: expected a duration such as 90s", r.Delay)
	}
	producer, err := r.session.NewProducer(r.Topic, admin.ProduceOptions{Tag: r.Tag, Keys: strings.Fields(r.Keys),
		Properties: pairs(r.Properties), Delay: delay, ShardingKey: r.ShardingKey, Queue: admin.AllQueues})
	if err != nil {
		return err
	}
	if err := producer.Connect(ctx); err != nil {
		return err
	}
	action := fmt.Sprintf("send a message of %d bytes to topic %s", len(r.Body), r.Topic)
	if producer.CreatesTopic() {
		action += ", and so create that topic, which does not exist yet"
	}
	if err := r.confirm(action, producer.Next().Broker); err != nil {
		return err
	}

	sent, err := producer.Send(ctx, []byte(r.Body))
	if err != nil {
		return err
	}
	if sent.CreatedTopic {
		r.session.AddNote("created topic " + r.Topic)
	}
	r.messageID = sent.OffsetID
	if delay > 0 {
		r.messageID = sent.ID // the offset id is that of the timer, and not of the message that it delivers
	}
	changetable.StartSent(r.out)
	changetable.Sent(r.out, sent)
	return nil
}

func (r *changeRun) createTopic(ctx context.Context) error {
	o, err := r.topicOptions()
	if err = cmp.Or(r.addSubject("topic", r.Topic), err); err != nil {
		return err
	}
	brokers, err := r.session.CheckNewTopic(ctx, r.Topic, o)
	if err != nil {
		return err
	}
	if err := r.confirm("create topic "+r.Topic+" on each broker that lacks it", brokers...); err != nil {
		return err
	}

	brokers, err = r.session.CreateTopic(ctx, r.Topic, o)
	if err != nil {
		return err
	}
	r.out.Line("created topic %s on %s", r.Topic, strings.Join(admin.BrokerNamesOf(brokers), ", "))
	return nil
}

func (r *changeRun) seek(ctx context.Context) error {
	if err := r.addSubject("group", r.Group); err != nil {
		return err
	}
	var topics []string
	if r.Topic != "" {
		topics = []string{r.Topic}
		if err := r.addSubject("topic", r.Topic); err != nil {
			return err
		}
	}
	o := admin.SeekOptions{Queue: admin.AllQueues, AddTopics: r.AddTopic}
	if r.Queue != "" {
		id, err := strconv.ParseUint(r.Queue, 10, 31)
		if err != nil {
			return invalid("invalid queue %.40q: expected its number", r.Queue)
		}
		o.Queue = int32(id)
	}
	if err := o.To.Set(r.To); err != nil {
		return invalid("invalid position %.40q: %v", r.To, err)
	}
	plan, err := r.session.PlanSeek(ctx, r.Group, topics, &o)
	if err != nil {
		return err
	}
	isMoved := map[string]bool{} // by broker name
	for _, m := range plan.Moves {
		r.topics = append(r.topics, m.Topic)
		isMoved[m.Broker] = true
	}
	brokers := slices.DeleteFunc(slices.Clone(plan.Brokers), func(b admin.Server) bool { return !plan.IsLite() && !isMoved[b.Name] })
	if err := r.confirm(plan.Action, brokers...); err != nil {
		return err
	}

	if err := plan.Apply(ctx); err != nil {
		return err
	}
	if plan.IsLite() {
		r.out.Line("reset the offsets of group %s on %s", r.Group, strings.Join(admin.BrokerNamesOf(plan.Brokers), ", "))
		return nil
	}
	changetable.Moves(r.out, plan.Moves)
	r.out.Line("group %s will %s", r.Group, plan.Effect)
	return nil
}

func (r *changeRun) redrive(ctx context.Context) error {
	if err := r.addSubject("group", r.Group); err != nil {
		return err
	}
	var o admin.RedriveOptions
	if r.ID == "" {
		o.Count = redrivenMax
	} else {
		o.IDs = []string{r.ID}
	}
	plan, err := r.session.PlanRedrive(ctx, r.Group, o)
	if err != nil {
		return err
	}
	if plan == nil {
		r.session.AddNote("group " + r.Group + " has no pending dead letters")
		return nil
	}
	route, err := r.session.Route(ctx, wire.DLQPrefix+r.Group)
	if err != nil {
		return err
	}
	if err := r.confirm(plan.Action, admin.BrokersOf(route)...); err != nil {
		return err
	}

	// Limit the time by cancelling, and not with a deadline. An expired deadline would be reported
	// as a server that does not respond.
	reading, interrupt := context.WithCancel(ctx)
	defer interrupt()
	timer := time.AfterFunc(redriveTimeMax, interrupt)
	defer timer.Stop()
	changetable.StartOutcomes(r.out)
	return plan.Apply(ctx, reading, func(o admin.LetterOutcome) error {
		changetable.Outcome(r.out, o)
		return nil
	})
}

func (r *changeRun) redeliver(ctx context.Context) error {
	if err := cmp.Or(r.addSubject("group", r.Group), r.addSubject("topic", r.Topic)); err != nil {
		return err
	}
	if r.ID == "" {
		return invalid("id is required")
	}
	records, err := r.session.FindByID(ctx, r.Topic, r.ID)
	if err != nil {
		return err
	}
	// There are several records if the producer has retried its send. They are the same message, so
	// redeliver only one.
	m := records[len(records)-1]
	if err := r.confirm(fmt.Sprintf("deliver message %.255s again, only to group %s", r.ID, r.Group), m.Broker); err != nil {
		return err
	}

	if err := r.session.Redeliver(ctx, r.Group, m); err != nil {
		return err
	}
	r.out.Line("group %s gets the message again from %s", r.Group, m.Broker.Name)
	return nil
}

// outcome is the response to a change.
type outcome struct {
	Question string   `json:"question,omitempty"` // nothing has been changed
	Output   string   `json:"output"`
	Notes    []string `json:"notes,omitempty"`

	MessageID string `json:"messageId,omitempty"` // finds the message that was sent
}

// Change runs the action that the path value "action" names. Unless the request is confirmed, it
// only returns the question to ask.
func (c *Console) Change(w http.ResponseWriter, r *http.Request) {
	// Read the body before taking a worker, so that a slow sender keeps no other request waiting.
	ch, err := readChange(w, r)
	if err != nil {
		c.respond(w, r, nil, err)
		return
	}
	c.serve(w, r, c.changing, func(r *Request) (any, error) {
		action, exists := actions[r.PathValue("action")]
		if !exists {
			return nil, notFound("there is no action %.40q", r.PathValue("action"))
		}
		if r.query.Get("broker") != "" && slices.Contains(actionsForAllBrokers, r.PathValue("action")) {
			return nil, invalid("this change is for all brokers; leave out the parameter broker")
		}
		// Do not cancel the change when the browser goes away. Closing the page in the middle of a
		// seek would leave a group moved in only some of its queues.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), requestTimeMax)
		defer cancel()
		r.session.LiftResponseLimit()

		var text strings.Builder
		run := &changeRun{change: ch, session: r.session, out: output.New(&text, false)}
		err := r.session.Finish(action.run(run, ctx))
		q, asks := errors.AsType[question](err)
		// A broker may have denied a step of the planning, but its denial names no permission.
		if asks || (!ch.Confirmed && admin.IsDenied(err)) {
			if denial := r.checkPermission(run); denial != nil {
				return nil, denial
			}
		}
		if asks {
			return outcome{Question: string(q)}, nil
		}
		if ch.Confirmed {
			c.audit(r, run.subjects, err)
		}
		err = cmp.Or(err, run.out.Flush())
		return outcome{Output: fmt.Sprintf("%.*s", bodyBytesMax, text.String()), Notes: r.sessionNotes(), MessageID: run.messageID}, err
	})
}

func readChange(w http.ResponseWriter, r *http.Request) (ch change, _ error) {
	// Requiring JSON guards against cross-site requests. An HTML form cannot send this type, and a
	// script of another site would need a CORS preflight first.
	if kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type")); kind != "application/json" {
		return ch, failure{http.StatusUnsupportedMediaType, "a change must have the Content-Type application/json"}
	}
	decoder := json.NewDecoder(http.MaxBytesReader(w, r.Body, changeBytesMax))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&ch); err != nil {
		return ch, invalid("a change must be a JSON object of up to %d bytes: %.200v", changeBytesMax, err)
	}
	return ch, nil
}

// audit adds to the lines of the brokers, which record no sends, and nothing without access
// control.
func (c *Console) audit(r *Request, subjects []string, err error) {
	result := "done"
	if err != nil {
		result = fmt.Sprintf("%.400v", err)
	}
	c.o.Logger.Info(perf.AuditMessage, "user", r.user, "remote", r.RemoteAddr, "request", "console "+r.PathValue("action"),
		"what", fmt.Sprintf("%.400s", strings.Join(subjects, " ")), "result", result)
}
