package generator

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"peregrine/bench/report"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	retryPrefix = wire.RetryPrefix
	// holdCheckGap is twice the time between two checks of PullRequestHoldService. A busy broker
	// can begin to hold a pull, or run the expired pull, seconds late.
	holdCheckGap = 10 * time.Second
)

// cleanup records what a command adds to brokers, and deletes it after the command's last run. A
// topic or group is deleted only if all of these hold:
//
//   - The broker said that it did not exist. A rejection or an error does not count as that.
//   - A topic's name has the generator's prefix. An application may have begun to use any other
//     topic. A group's name has a suffix of the generator, and a kept group would hold the log.
//   - The topic holds no more messages than the command has sent. Otherwise another producer, most
//     likely a second generator, uses the topic and perhaps the groups.
//
// A nil cleanup records and deletes nothing.
type cleanup struct {
	topic    string   // the value of --topic
	topics   []string // the names that follow from it
	namesrv  string   // the value of --namesrv
	security client.Security

	sent      uint64    // messages that may have been stored
	heldUntil time.Time // when the last long poll, or the invisible time of the last pop, expires
	brokers   []*additions
	problems  report.Statements
}

// additions is what one broker did not have before the command.
type additions struct {
	target         *target
	topics, groups []string

	control *Control // open during finish
}

func newCleanup(o *Options) *cleanup {
	return &cleanup{topic: o.Topic, topics: o.topicNames(), namesrv: o.Namesrv, security: o.Security}
}

// CleanUpLater makes the runs of o record what they create, unless --keep is set. The returned
// function deletes it.
func (o *Options) CleanUpLater(notes io.Writer) func() {
	if !o.Keep {
		o.cleanup = newCleanup(o)
	}
	c := o.cleanup
	return func() { c.finish(notes) }
}

func (c *cleanup) on(t *target) *additions {
	for _, b := range c.brokers {
		if b.target.ap == t.ap {
			return b
		}
	}
	b := &additions{target: t}
	c.brokers = append(c.brokers, b)
	return b
}

// noteTopic records a topic if the broker does not have it. Call it before anything that could
// create the topic.
func (c *cleanup) noteTopic(broker *Control, t *target, topic string) error {
	if c == nil || slices.Contains(c.on(t).topics, topic) {
		return nil
	}
	missing, err := lacksTopic(broker, topic)
	if missing {
		b := c.on(t)
		b.topics = append(b.topics, topic)
	}
	return err
}

func lacksTopic(broker *Control, topic string) (bool, error) {
	res, err := broker.Call(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic})
	return err == nil && res.Code == int32(wire.ResponseTopicNotExist), err
}

// noteGroup records a group that the broker does not have, and the retry topics that it may get.
func (c *cleanup) noteGroup(broker *Control, t *target, group string) error {
	if c == nil || slices.Contains(c.on(t).groups, group) {
		return nil
	}
	b := c.on(t)
	b.groups = append(b.groups, group)
	suffixes := []string{""}
	for _, topic := range c.topics {
		suffixes = append(suffixes, "_"+topic, "+"+topic)
	}
	for _, suffix := range suffixes {
		if err := c.noteTopic(broker, t, retryPrefix+group+suffix); err != nil {
			return err
		}
	}
	return nil
}

func (c *cleanup) noteSent(messages uint64) {
	if c != nil {
		c.sent += messages
	}
}

// noteHeld records that the consumers have left long polls or pops behind, which expire after hold.
func (c *cleanup) noteHeld(hold time.Duration) {
	if c != nil {
		c.heldUntil = time.Now().Add(hold)
	}
}

func (c *cleanup) noteProblem(format string, args ...any) {
	if c != nil {
		c.problems.Add(format, args...)
	}
}

// finish deletes what was recorded, and tells notes about anything that remains. The measurement is
// valid either way, so that is not an error.
func (c *cleanup) finish(notes io.Writer) {
	if c == nil {
		return
	}
	var reached []*additions
	for _, b := range c.brokers {
		if len(b.topics)+len(b.groups) == 0 {
			continue
		}
		var err error
		b.control, err = b.target.dialControl(c.security)
		if err == nil {
			defer b.control.Close()
			err = c.awaitApache(b, notes)
		}
		if err != nil {
			c.problems.Add("topic %s and its groups are kept: %v", c.topic, err)
			continue
		}
		reached = append(reached, b)
	}
	if err := c.checkUnshared(reached); err != nil {
		c.problems.Add("topic %s and its groups are kept: %v", c.topic, err)
	} else {
		c.deleteAll(reached)
	}

	slices.Sort(c.problems) // each run of a command reports the same ones
	for _, problem := range slices.Compact(c.problems) {
		fmt.Fprintln(notes, "cleanup:", problem)
	}
	if len(c.problems) > 0 {
		fmt.Fprintln(notes, `cleanup: remove what remains with "peregrine topic delete" and "peregrine group delete"`)
	}
}

// awaitApache waits until Apache RocketMQ has no work left that would undo a deletion. It runs a
// held pull once more when that expires, even for a closed connection, which creates the group
// again. So does PopReviveService when the invisible time of a pop ends, even if all its messages
// were acknowledged. Dispatching a message does the same for its queue.
func (c *cleanup) awaitApache(b *additions, notes io.Writer) error {
	_, info, _ := runtimeInfo(b.control)
	// Only Apache RocketMQ needs the wait. Skip it if the broker has not responded, or if it
	// reports its CPU time, which shows that it is peregrine.
	if info == nil || info[CPUKey] != "" {
		return nil
	}
	if wait := time.Until(c.heldUntil.Add(holdCheckGap)); wait > 0 && len(b.groups) > 0 {
		fmt.Fprintf(notes, "deleting the groups in %.0f s, when their pulls and pops have expired; --keep skips this\n", wait.Seconds())
		time.Sleep(wait)
	}
	number := func(key string) int64 {
		n, _ := strconv.ParseInt(info[key], 10, 64)
		return n
	}
	end := number("commitLogMaxOffset")
	for began := time.Now(); number("commitLogMaxOffset")-number("dispatchBehindBytes") < end; {
		if time.Since(began) > dispatchWaitMax {
			return fmt.Errorf("%s has not added the benchmark's messages to its consume queues within %v", b.target.addr, dispatchWaitMax)
		}
		time.Sleep(pullPause)
		var err error
		if _, info, err = runtimeInfo(b.control); err != nil {
			return err
		}
	}
	return nil
}

// checkUnshared fails if the new topic has more messages than the command has sent.
func (c *cleanup) checkUnshared(brokers []*additions) error {
	var stored int64
	for _, b := range brokers {
		for _, topic := range c.topics {
			if !slices.Contains(b.topics, topic) {
				continue
			}
			ends, err := offsets(b.control, b.target, topic, wire.RequestGetMaxOffset)
			if err != nil {
				return err
			}
			for _, end := range ends {
				stored += end
			}
		}
	}
	if stored > int64(c.sent) {
		return errors.New("another producer seems to use the topic")
	}
	return nil
}

func (c *cleanup) deleteAll(brokers []*additions) {
	deletedFrom := map[string][]string{} // the addresses of brokers, by topic
	servers := nameServers(c.namesrv)
	for _, b := range brokers {
		// If the settings cannot be read, routes are deleted only from the name servers that the
		// flags name.
		settings, _ := brokerSettings(b.control)
		for _, server := range nameServers(settings["namesrvAddr"]) {
			servers = append(servers, b.target.seenFromHere(server))
		}
		advertised := net.JoinHostPort(settings["brokerIP1"], settings["listenPort"])
		// Deleting one topic can delete its retry topics, whose routes would then be missed.
		for _, topic := range slices.Backward(b.topics) {
			if c.deleteTopic(b, topic) {
				deletedFrom[topic] = append(deletedFrom[topic], b.target.addr, advertised)
			}
		}
		for _, group := range b.groups {
			h := wire.DeleteSubscriptionGroupRequestHeader{GroupName: group, CleanOffset: true}
			if err := b.control.expect(wire.RequestDeleteSubscriptionGroup, h); err != nil {
				c.problems.Add("group %s is kept: %v", group, err)
			}
		}
	}
	if len(deletedFrom) == 0 {
		return
	}
	slices.Sort(servers)
	for _, server := range slices.Compact(servers) {
		// A name server has its routes only in memory, so it has none if it does not run.
		if err := c.deleteRoutes(server, deletedFrom); err != nil && !errors.Is(err, syscall.ECONNREFUSED) {
			c.problems.Add("a route to topic %s may remain: %v", c.topic, err)
		}
	}
}

// seenFromHere returns an address from a broker's settings. Loopback there is the broker's machine.
func (t endpoint) seenFromHere(addr string) string {
	ap, err := resolve(addr)
	if err != nil || !ap.Addr().IsLoopback() || t.ap.Addr().IsLoopback() {
		return addr
	}
	host, _, _ := net.SplitHostPort(t.addr)
	return net.JoinHostPort(host, strconv.Itoa(int(ap.Port())))
}

func (c *cleanup) deleteTopic(b *additions, topic string) (deleted bool) {
	missing, err := lacksTopic(b.control, topic)
	if missing {
		return false
	}
	if !strings.HasPrefix(topic, retryPrefix) && !IsBenchTopic(topic) {
		c.problems.Add("topic %s is kept, because its name does not begin with %s", topic, DefaultTopic)
		return false
	}
	if err == nil {
		err = b.control.expect(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: topic})
	}
	if err != nil {
		c.problems.Add("topic %s is kept: %v", topic, err)
	}
	return err == nil
}

// deleteRoutes is for Apache's name server, which keeps the route of a deleted topic. A route can
// only be deleted for many brokers at once, so one that names any other broker stays.
func (c *cleanup) deleteRoutes(addr string, deletedFrom map[string][]string) error {
	server, err := DialControl(addr, c.security)
	if err != nil {
		return err
	}
	defer server.Close()
	for _, topic := range slices.Sorted(maps.Keys(deletedFrom)) {
		h := wire.GetRouteInfoRequestHeader{Topic: topic, AcceptStandardJSONOnly: new(true), NoCreate: true}
		res, err := server.Call(wire.RequestGetRouteInfoByTopic, h)
		if err != nil {
			return err
		}
		if res.Code == int32(wire.ResponseTopicNotExist) {
			continue
		}
		var route wire.TopicRouteData
		if res.Code != 0 || wire.DecodeBody(res.Body, &route) != nil {
			return responseError(addr, res)
		}
		other := func(b wire.BrokerData) bool { return !slices.Contains(deletedFrom[topic], b.BrokerAddrs[0]) }
		if slices.ContainsFunc(route.BrokerDatas, other) {
			c.problems.Add("the route to topic %s at %s is kept, because it names other brokers", topic, addr)
			continue
		}
		if err := server.expect(wire.RequestDeleteTopicInNamesrv, wire.DeleteTopicFromNamesrvRequestHeader{Topic: topic}); err != nil {
			return err
		}
	}
	return nil
}
