package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/loop"
	"peregrine/wire"
)

// replicaState is what a successor must have of its master, besides the consumer offsets.
type replicaState struct {
	tables map[string]string // the settings of each topic and group, by "topic T" or "group G"
	users  map[string]string // likewise for users and policies
	queues map[string]int64  // the next offsets
	last   *migrant          // has the end of the log; it is read last
}

// hasClients reports whether a topic belongs to applications, which includes their retry and dead
// letter topics. The system topics are not compared, because the two kinds of broker keep them
// differently.
func hasClients(topic string, system []string) bool {
	return !slices.Contains(system, topic) && !strings.HasPrefix(strings.ToLower(topic), "rmq_sys_")
}

func (m *Migration) clientTopics(ctx context.Context, r *migrant) (map[string]wire.TopicConfig, error) {
	lists, err := Each(m.replicas, func(r *migrant) ([]string, error) { return m.c.SystemTopics(ctx, r.Server()) })
	if err != nil {
		return nil, err
	}
	system := slices.Concat(lists...)
	topics, err := m.c.TopicsOn(ctx, r.Server(), true)
	maps.DeleteFunc(topics, func(name string, _ wire.TopicConfig) bool { return !hasClients(name, system) })
	return topics, err
}

func (m *Migration) readState(ctx context.Context, r *migrant) (*replicaState, error) {
	b := r.Server()
	s := &replicaState{tables: map[string]string{}, queues: map[string]int64{}}
	topics, err := m.clientTopics(ctx, r)
	if err != nil {
		return nil, err
	}
	for name, t := range topics {
		s.tables["topic "+name] = fmt.Sprint(t.ReadQueueNums, t.WriteQueueNums, t.Perm, t.Order, t.Attributes)
	}
	groups, err := m.c.Groups(ctx, []Server{b})
	if err != nil {
		return nil, err
	}
	for name, byBroker := range groups {
		if g := byBroker[b]; !IsSystemGroup(name) {
			s.tables["group "+name] = fmt.Sprint(g.ConsumeEnable, g.ConsumeMessageOrderly, g.RetryMaxTimes, g.RetryQueueNums, g.Attributes)
		}
	}
	lists, err := Each(slices.Collect(maps.Keys(topics)), func(topic string) ([]Queue, error) { return m.c.QueuesOn(ctx, b, topic, 0) })
	if err != nil {
		return nil, err
	}
	for _, q := range slices.Concat(lists...) {
		s.queues[q.String()] = q.MaxOffset
	}
	s.users, err = m.readUsers(ctx, r)
	if err != nil {
		return nil, err
	}
	now, err := m.readReplica(ctx, m.c.withHAStatus(ctx, r.ReplicaStatus))
	if err != nil {
		return nil, err
	}
	if now.info["bootTimestamp"] != r.info["bootTimestamp"] || now.isPaused() != r.isPaused() || now.Master != r.Master {
		return nil, fmt.Errorf("%s has restarted, resumed or changed its role during the comparison", r.Addr)
	}
	s.last = now
	return s, nil
}

// readUsers returns a replica's users and policies in a form that can be compared. It has no
// passwords, because peregrine shows none to a command.
func (m *Migration) readUsers(ctx context.Context, r *migrant) (map[string]string, error) {
	if !r.isOn("authenticationEnabled") {
		return nil, nil
	}
	all := map[string]string{}
	users, err := m.c.Users(ctx, r.Server(), nil)
	for _, u := range users {
		all["user "+u.Username] = fmt.Sprint(strings.EqualFold(u.UserType, "Super"), strings.EqualFold(u.UserStatus, "disable"))
	}
	if err != nil || !r.isOn("authorizationEnabled") {
		return all, err
	}
	permissions, err := m.c.Permissions(ctx, r.Server(), nil)
	for _, p := range permissions {
		slices.Sort(p.Actions)
		slices.Sort(p.SourceIPs)
		all[fmt.Sprintf("the %s policy of %s for %s", p.Policy, p.User, p.Resource)] = fmt.Sprint(p.Decision, p.Actions, p.SourceIPs)
	}
	return all, err
}

// firstDifference returns the least key whose values differ, or "". No value may be empty.
func firstDifference(a, b map[string]string) string {
	keys := slices.AppendSeq(slices.Collect(maps.Keys(a)), maps.Keys(b))
	keys = slices.DeleteFunc(keys, func(key string) bool { return a[key] == b[key] })
	if len(keys) == 0 {
		return ""
	}
	return slices.Min(keys)
}

// compare fails unless the successor gets the master's present state within followLagMax. It
// returns the end of the log in that state.
func (m *Migration) compare(ctx context.Context) (end int64, _ error) {
	next := m.successor
	if problem, _ := next.problem(); problem != "" {
		return 0, fmt.Errorf("%s %s", next.Addr, problem)
	}
	if next.OutOfSync {
		return 0, fmt.Errorf("%s is %d bytes behind, and not in the SyncStateSet", next.Addr, max(m.master.logEnd()-next.logEnd(), 0))
	}
	want, err := m.readState(ctx, m.master)
	if err != nil {
		return 0, err
	}
	loop.Sleep(ctx, followLagMax)
	got, err := m.readState(ctx, next)
	if err != nil {
		return 0, err
	}
	problem, _ := got.last.problem()
	if lack := cmp.Or(problem, got.lacks(want, m.toApache)); lack != "" {
		return 0, fmt.Errorf("%s %s", next.Addr, lack)
	}
	return want.last.logEnd(), nil
}

// lacks describes the first thing that s lacks compared with want, or returns "". The text
// continues a sentence that begins with the successor's address.
func (s *replicaState) lacks(want *replicaState, isApache bool) string {
	userRemedy := "innerClientAuthenticationCredentials must name a Super user of the master"
	queueRemedy := ""
	if isApache {
		userRemedy = "Apache RocketMQ copies no users, so make the same change there with mqadmin"
		queueRemedy = "; if all its messages have expired, send a message to that queue, or " + inPlace
	}
	// The ends of the queues do not show that everything is dispatched, because a shifted queue can
	// end at a higher offset on the slave than on the master.
	if behind := want.last.logEnd() - s.last.dispatchedEnd(); behind > 0 {
		return fmt.Sprintf("is %d bytes behind", behind)
	}
	if name := firstDifference(s.users, want.users); name != "" {
		return fmt.Sprintf("differs in %s; %s", name, userRemedy)
	}
	if name := firstDifference(s.tables, want.tables); name != "" {
		return "has yet to copy the last change of " + name
	}
	for _, name := range slices.Sorted(maps.Keys(want.queues)) {
		if s.queues[name] < want.queues[name] {
			return fmt.Sprintf("has %s up to offset %d of %d%s", name, s.queues[name], want.queues[name], queueRemedy)
		}
	}
	return ""
}

type offsetKey struct {
	group, topic string
	queue        int32
}

// readOffsets returns a replica's consumer offsets. It leaves out the offsets that a deleted topic
// or group has left behind.
func (m *Migration) readOffsets(ctx context.Context, r *migrant) (map[offsetKey]int64, error) {
	topics, err := m.clientTopics(ctx, r)
	if err != nil {
		return nil, err
	}
	groups, err := m.c.Groups(ctx, []Server{r.Server()})
	if err != nil {
		return nil, err
	}
	var table wire.ConsumerOffsetWrapper
	err = m.c.Get(ctx, r.Server(), wire.RequestGetAllConsumerOffset, nil, &table)
	offsets := map[offsetKey]int64{}
	for pair, queues := range table.OffsetTable {
		topic, group, _ := strings.Cut(pair, "@")
		if _, exists := topics[topic]; !exists || groups[group] == nil {
			continue
		}
		for id, offset := range queues {
			if offset >= 0 {
				offsets[offsetKey{group, topic, id}] = offset
			}
		}
	}
	return offsets, err
}

// verify is compare for a paused master, and includes the consumer offsets.
func (m *Migration) verify(ctx context.Context) (end int64, _ error) {
	if m.successor.verifiedEnd() == notVerified {
		// The wait also lets the sends finish that the master accepted before the pause.
		loop.Sleep(ctx, commitWait)
	}
	// Read the offsets before the log is compared. A consumer sends a failed message back and then
	// commits past it. In the other order, the successor could get that offset but not the retry,
	// and the message would be lost.
	want, err := m.readOffsets(ctx, m.master)
	if err != nil {
		return 0, err
	}
	end, err = m.compare(ctx)
	if err != nil {
		return 0, err
	}
	if err := m.matchOffsets(ctx, want); err != nil {
		return 0, err
	}
	now, err := m.readOffsets(ctx, m.master)
	if err == nil && !maps.Equal(now, want) {
		err = errors.New("consumers are still committing offsets on the old master")
	}
	return end, err
}

// matchOffsets fails unless the successor has the consumer offsets in want. If the successor is
// Apache RocketMQ, it commits the missing offsets there, because that slave would fetch them only
// once a minute.
func (m *Migration) matchOffsets(ctx context.Context, want map[offsetKey]int64) error {
	got, err := m.readOffsets(ctx, m.successor)
	if err != nil {
		return err
	}
	_, err = Each(slices.Collect(maps.Keys(want)), func(key offsetKey) (none struct{}, _ error) {
		if offset, has := got[key]; has && offset == want[key] {
			return none, nil
		}
		if !m.toApache {
			return none, fmt.Errorf("%s has yet to copy the master's offsets of group %s in topic %s",
				m.successor.Addr, key.group, key.topic)
		}
		return none, m.c.Commit(ctx, key.group, Queue{Broker: m.successor.Server(), Topic: key.topic, ID: key.queue}, want[key])
	})
	return err
}
