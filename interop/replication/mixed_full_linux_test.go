//go:build full

package replication

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// Three machines with access control lose no acknowledged message of any kind and no acknowledged
// change, whatever happens to them.
func TestMixedFailovers(t *testing.T) {
	interop.PeregrineOnly(t)
	hosts := interop.NewNamespaces(t)
	credentials := wire.Credentials{AccessKey: "root", SecretKey: passwordPrefix + "root"}
	g := interop.NewGroupOn(t, hosts.Add, quickFailover, interop.Conf{
		"slaveReadEnable": "true", "authenticationEnabled": "true", "authorizationEnabled": "true",
		"innerClientAuthenticationCredentials": string(wire.EncodeBody(credentials)), "messageDelayLevel": "1s 2s",
		"peregrine.haAllow": hosts.Subnet + "0/24", "peregrine.controllerAllow": hosts.Subnet + "0/24",
		"peregrine.clusterSecret": interop.ClusterSecret,
	})
	for _, node := range g.Replicas {
		node.Security.Credentials = credentials
	}
	r := startFaultRunOn(t, g, hosts, interop.PeregrineBinary(t))
	w := startMixed(r)
	r.injectUntil(*failoverCount)

	// Every replica must have the state, not only the one that happens to be the master.
	w.paused.Store(true)
	for _, node := range r.Replicas {
		interop.Await(t, fmt.Sprint("the election of ", node), func() error {
			if r.AwaitInSync() != node {
				return cmp.Or(r.Elect(node), errors.New("not yet"))
			}
			return w.checkOn(node)
		})
	}
	w.awaitDeliveries()
	r.finish()
	for _, node := range r.Replicas {
		if log, _ := node.ReadLog(); bytes.Contains(log, []byte(passwordPrefix)) {
			t.Errorf("the log of %v has a password", node)
		}
	}
	t.Logf("%d admin changes acknowledged, %d reads checked; %d delayed, timer and transactional messages",
		w.changes.Load(), w.checks.Load(), len(w.due))
}

const (
	passwordPrefix = "password-of-"
	mixedTopic     = "Mixed"
)

// session is a connection whose requests wait until the broker responds or closes it. So a request
// cannot take effect after a later one of the same actor.
type session struct {
	*wireclient.Client
	w *mixed
}

// do sends a request. body is encoded unless it is nil, and so is the response's decoded into
// result.
func (s session) do(code wire.RequestCode, header, body, result any) (*wire.Command, error) {
	var encoded []byte
	if body != nil {
		encoded = wire.EncodeBody(body)
	}
	cmd, err := s.Call(s.w.Ctx, code, header, encoded)
	if err == nil && result != nil && len(cmd.Body) > 0 {
		err = wire.DecodeBody(cmd.Body, result)
	}
	return cmd, err
}

func (s session) change(code wire.RequestCode, header, body any) error {
	_, err := s.do(code, header, body, nil)
	return err
}

// offset returns the result of a request for one, or -1 if the broker has none.
func (s session) offset(code wire.RequestCode, header any) (int64, error) {
	var h wire.OffsetResponseHeader
	cmd, err := s.do(code, header, nil, nil)
	if interop.HasCode(err, wire.ResponseQueryNotFound) {
		return -1, nil
	} else if err == nil {
		err = wire.DecodeHeader(cmd, &h)
	}
	return h.Offset, err
}

func (s session) committed(group string) (int64, error) {
	return s.offset(wire.RequestQueryConsumerOffset,
		wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: mixedTopic, SetZeroIfNotFound: new(false)})
}

func (s session) putTopic(name string, queues int32) error {
	return s.change(wire.RequestUpdateAndCreateTopic, interop.TopicHeader(name, queues), nil)
}

func (s session) putGroup(name string, retries int32) error {
	config := wire.NewSubscriptionGroupConfig(name)
	config.RetryMaxTimes = retries
	return s.change(wire.RequestUpdateAndCreateSubscriptionGroup, nil, config)
}

// asMaster runs read between two changes. If they succeed, the broker was the master all along,
// unless it has forwarded them. It then reads from its own tables, which may lag.
func (s session) asMaster(read func() error) error {
	fence := func() error { return s.putTopic("Fence", 1+rand.Int32N(60_000)) }
	before, err := s.masterEpoch()
	if err != nil {
		return err
	}
	if err := fence(); err != nil {
		return err
	}
	if err := cmp.Or(read(), fence()); err != nil {
		return err
	}
	after, err := s.masterEpoch()
	return cmp.Or(err, interop.Unless(after == before, "the master has changed"))
}

// masterEpoch fails unless the broker has been elected.
func (s session) masterEpoch() (int32, error) {
	var cache wire.EpochEntryCache
	if _, err := s.do(wire.RequestGetBrokerEpochCache, nil, nil, &cache); err != nil {
		return 0, err
	}
	if cache.BrokerID != 0 || len(cache.EpochList) == 0 {
		return 0, errors.New("the broker is not the master")
	}
	return cache.EpochList[len(cache.EpochList)-1].Epoch, nil
}

// setting is one value that an administrator changes. 0 means that the thing does not exist.
type setting struct {
	name  string
	write func(s session, value int32) error
	read  func(s session) (int32, error)
	// possible has the value that was acknowledged last, and those of the later attempts.
	possible []int32
}

func newSettings() []*setting {
	const user, subject = "changing", wire.SubjectUser + "fixed"
	return []*setting{{
		name: "the queues of a topic",
		write: func(s session, n int32) error {
			if n == 0 {
				return s.change(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Changing"}, nil)
			}
			return s.putTopic("Changing", n)
		},
		read: func(s session) (int32, error) {
			var config wire.TopicConfig
			_, err := s.do(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: "Changing"}, nil, &config)
			if interop.HasCode(err, wire.ResponseTopicNotExist) {
				err = nil
			}
			return config.ReadQueueNums, err
		},
	}, {
		name: "the retries of a group",
		write: func(s session, n int32) error {
			if n == 0 {
				return s.change(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "changing"}, nil)
			}
			return s.putGroup("changing", n)
		},
		read: func(s session) (int32, error) {
			var all wire.SubscriptionGroupWrapper
			_, err := s.do(wire.RequestGetAllSubscriptionGroupConfig, nil, nil, &all)
			return all.SubscriptionGroupTable["changing"].RetryMaxTimes, err
		},
	}, {
		name: "the password of a user",
		write: func(s session, n int32) error {
			h, info := wire.UserRequestHeader{Username: user}, wire.UserInfo{Password: fmt.Sprint(passwordPrefix, n)}
			if n == 0 {
				return s.change(wire.RequestAuthDeleteUser, h, nil)
			} else if s.change(wire.RequestAuthUpdateUser, h, info) == nil {
				return nil
			}
			return s.change(wire.RequestAuthCreateUser, h, info)
		},
		read: func(s session) (n int32, _ error) {
			var info wire.UserInfo
			_, err := s.do(wire.RequestAuthGetUser, wire.UserRequestHeader{Username: user}, nil, &info)
			if _, scanErr := fmt.Sscanf(info.Password, passwordPrefix+"%d", &n); scanErr != nil && info.Username != "" {
				n = -1
			}
			return n, err
		},
	}, {
		name: "the source address of a policy",
		write: func(s session, n int32) error {
			entry := wire.PolicyEntryInfo{Resource: "Topic:T", Actions: []string{"Pub"}, Decision: "Allow",
				SourceIPs: []string{fmt.Sprint("10.0.0.", n)}}
			return s.change(wire.RequestAuthUpdateACL, wire.ACLRequestHeader{Subject: subject},
				wire.ACLInfo{Subject: subject, Policies: []wire.PolicyInfo{{Entries: []wire.PolicyEntryInfo{entry}}}})
		},
		read: func(s session) (n int32, _ error) {
			var info wire.ACLInfo
			_, err := s.do(wire.RequestAuthGetACL, wire.ACLRequestHeader{Subject: subject}, nil, &info)
			for _, p := range info.Policies {
				_, _ = fmt.Sscanf(p.Entries[0].SourceIPs[0], "10.0.0.%d", &n)
			}
			return n, err
		},
	}, {
		name: "a request mode",
		write: func(s session, n int32) error {
			mode := pop.Mode{ConsumerGroup: "reset", Topic: mixedTopic, Mode: "POP", PopShareQueueNum: n}
			return s.change(wire.RequestSetMessageRequestMode, nil, mode)
		},
		read: func(s session) (int32, error) {
			var all struct {
				Modes map[string]map[string]pop.Mode `json:"messageRequestModeMap"`
			}
			_, err := s.do(wire.RequestGetAllMessageRequestMode, nil, nil, &all)
			return all.Modes[mixedTopic]["reset"].PopShareQueueNum, err
		},
	}, {
		name: "an offset that was reset",
		write: func(s session, n int32) error {
			return s.change(wire.RequestInvokeBrokerToResetOffset,
				wire.ResetOffsetRequestHeader{Topic: mixedTopic, Group: "reset", QueueID: new(int32(0)), Offset: new(int64(n))}, nil)
		},
		read: func(s session) (int32, error) {
			offset, err := s.committed("reset")
			return int32(max(offset, 0)), err
		},
	}}
}

// settingValues bounds the values of settings.
const settingValues = 20

// mixed is the part of the workload that traffic lacks.
type mixed struct {
	*interop.Traffic
	paused          atomic.Bool // no more changes or messages are begun
	changes, checks atomic.Int64

	admin    sync.Mutex // held during a step of the administrator
	settings []*setting

	// Each of these belongs to one actor.
	deleted bool      // the deletion of the recreated topic was acknowledged, and nothing was sent since
	owner   int       // the client that has the queue lock, or 0 if that is not known
	renewed time.Time // when it got that lock last
	pulled  int64     // the end of what the pulling group has received

	messages      sync.Mutex                                  // guards the rest
	due           map[string]bool                             // must be delivered
	never         map[string]bool                             // must not be
	commits       map[string]wire.EndTransactionRequestHeader // may have to be repeated
	byPull, byPop map[string]bool
}

func startMixed(r *faultRun) *mixed {
	w := &mixed{Traffic: r.traffic, settings: newSettings(), due: map[string]bool{}, never: map[string]bool{},
		commits: map[string]wire.EndTransactionRequestHeader{}, byPull: map[string]bool{}, byPop: map[string]bool{}}
	for _, s := range w.settings {
		s.possible = []int32{0}
	}
	interop.Await(r.T, "the set-up", func() error { return w.on(r.AwaitInSync(), w.setUp) })
	for name, actor := range map[string]func(session) error{
		"administer": w.administer, "recreate": w.recreate, "lock": w.lock, "produce": w.produceLater, "pull": w.pull, "pop": w.pop,
	} {
		// An actor that always fails would check nothing.
		var worked atomic.Bool
		var failure atomic.Pointer[error]
		w.ConnectIn(wire.EncodingJSON, w.FindMaster(r.NameServers), false, func(c *wireclient.Client) error {
			err := actor(session{c, w})
			failure.Store(&err)
			worked.CompareAndSwap(false, err == nil)
			return err
		})
		interop.Await(r.T, "the first step of "+name, func() error {
			if err := failure.Load(); err != nil && !worked.Load() {
				return *err
			}
			return interop.Unless(worked.Load(), "it has not begun")
		})
	}
	return w
}

func (w *mixed) on(r *interop.Replica, step func(session) error) error {
	conn, err := r.Dial()
	if err != nil {
		return err
	}
	c := wireclient.New(conn.Conn, wireclient.Options{})
	defer c.Close()
	return step(session{c, w})
}

func (w *mixed) setUp(s session) error {
	_ = s.change(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "fixed"}, wire.UserInfo{Password: passwordPrefix + "fixed"})
	err := errors.Join(s.putTopic(mixedTopic, 1), s.putGroup("reset", 1), s.putGroup("pulls", 1), s.putGroup("pops", 1<<20),
		s.change(wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "fixed"}, wire.UserInfo{UserStatus: wire.UserEnabled}))
	for range settingValues { // so that every value is an offset
		_, _, sendErr := w.sendMixed(s, mixedTopic, "", 0)
		err = cmp.Or(err, sendErr)
	}
	return err
}

// administer checks all settings, and changes one.
func (w *mixed) administer(s session) error {
	w.admin.Lock()
	defer w.admin.Unlock()
	if w.paused.Load() {
		return nil
	}
	if err := w.checkSettings(s); err != nil {
		return err
	}
	c := w.settings[rand.IntN(len(w.settings))]
	value := max(0, rand.Int32N(settingValues+5)-5)
	c.possible = append(c.possible, value)
	if err := c.write(s, value); err != nil {
		return err
	}
	c.possible = []int32{value}
	w.changes.Add(1)
	return nil
}

func (w *mixed) checkOn(r *interop.Replica) error {
	w.admin.Lock()
	defer w.admin.Unlock()
	return w.on(r, w.checkSettings)
}

func (w *mixed) checkSettings(s session) error {
	values := make([]int32, len(w.settings))
	err := s.asMaster(func() (err error) {
		for i := 0; i < len(values) && err == nil; i++ {
			values[i], err = w.settings[i].read(s)
		}
		return err
	})
	if err != nil {
		return err
	}
	for i, c := range w.settings {
		if !slices.Contains(c.possible, values[i]) {
			w.T.Errorf("%s: %s is %d, want one of %v", time.Now().Format("15:04:05.000"), c.name, values[i], c.possible)
		}
		c.possible = []int32{values[i]} // the second change has confirmed all before it
	}
	w.checks.Add(int64(len(values)))
	return nil
}

// recreate checks that the messages of a deleted topic do not return with its name.
func (w *mixed) recreate(s session) error {
	const topic = "Recreated"
	if !w.deleted {
		err := s.change(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: topic}, nil)
		w.deleted = err == nil
		time.Sleep(10 * interop.TrafficPause)
		return err
	}
	var end int64
	err := s.asMaster(func() (err error) {
		end, err = s.offset(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: topic})
		return cmp.Or(err, s.putTopic(topic, 1))
	})
	if err != nil {
		return err
	}
	w.deleted = false
	_, h, err := w.sendMixed(s, topic, "", 0)
	if end != 0 || err == nil && h.QueueOffset != 0 {
		w.T.Errorf("a deleted topic ends at %d, and its next message has offset %d", end, h.QueueOffset)
	}
	time.Sleep(10 * interop.TrafficPause)
	return err
}

// lock lets two clients compete for a queue. Its owner renews the lock far more often than it must,
// and sometimes releases it.
func (w *mixed) lock(s session) error {
	body := func(client int) wire.LockBatchBody {
		return wire.LockBatchBody{ClientID: fmt.Sprint("client", client), ConsumerGroup: "pulls",
			MQSet: []wire.MessageQueue{{BrokerName: "broker-a", Topic: mixedTopic}}}
	}
	client := 1 + rand.IntN(2)
	if client == w.owner && rand.IntN(10) == 0 {
		w.owner = 0
		return s.change(wire.RequestUnlockBatchMQ, nil, body(client))
	}
	var result wire.LockBatchResponseBody
	if _, err := s.do(wire.RequestLockBatchMQ, nil, body(client), &result); err != nil || len(result.LockOKMQSet) == 0 {
		return err
	}
	if w.owner != 0 && w.owner != client && time.Since(w.renewed) < 30*time.Second {
		w.T.Errorf("%s: client %d has got the lock of client %d", time.Now().Format("15:04:05.000"), client, w.owner)
	}
	w.owner = client
	w.renewed = time.Now()
	return nil
}

// sendMixed returns the message's id, which is also its body.
func (w *mixed) sendMixed(s session, topic, properties string, sysFlag int32) (id string, sent interop.SendResult, err error) {
	id = fmt.Sprintf("%032X", w.LastID.Add(1))
	header := interop.SendHeader(topic, 0, "UNIQ_KEY\x01"+id+"\x02"+properties)
	header.DefaultTopic = []byte("none")
	header.SysFlag = sysFlag
	sent, err = interop.SendMessage(w.Ctx, s.Client, header, []byte(id))
	return id, sent, err
}

func (w *mixed) note(set map[string]bool, id string) {
	w.messages.Lock()
	defer w.messages.Unlock()
	set[id] = true
}

// produceLater sends a message that is delivered later, or never.
func (w *mixed) produceLater(s session) error {
	if w.paused.Load() {
		return w.repeatCommits(s)
	}
	kind := rand.IntN(5)
	if kind >= 3 {
		return w.transact(s, kind == 3)
	}
	id, h, err := w.sendMixed(s, mixedTopic, []string{"DELAY\x012\x02", "TIMER_DELAY_SEC\x013\x02", "TIMER_DELAY_SEC\x0120\x02"}[kind], 0)
	if err != nil {
		return err
	}
	if kind < 2 {
		w.note(w.due, id)
		return nil
	}
	err = s.change(wire.RequestRecallMessage, wire.RecallMessageRequestHeader{Topic: mixedTopic, RecallHandle: *h.RecallHandle}, nil)
	if err == nil {
		w.note(w.never, id)
	}
	return err
}

func (w *mixed) transact(s session, commit bool) error {
	id, h, err := w.sendMixed(s, mixedTopic, "TRAN_MSG\x01true\x02PGROUP\x01RawProducer\x02", message.SysFlagTransactionPrepared)
	if err != nil {
		return err
	}
	end := h.EndHeader("RawProducer", id, message.SysFlagTransactionRollback)
	w.messages.Lock()
	if commit {
		end.CommitOrRollback = message.SysFlagTransactionCommit
		w.due[id] = true
		w.commits[id] = end
	} else {
		w.never[id] = true
	}
	w.messages.Unlock()
	return s.change(wire.RequestEndTransaction, end, nil)
}

// repeatCommits stands in for a producer's responses to the broker's checks.
func (w *mixed) repeatCommits(s session) (failed error) {
	w.messages.Lock()
	var open []wire.EndTransactionRequestHeader
	for id, end := range w.commits {
		if !w.byPull[id] {
			open = append(open, end)
		}
	}
	w.messages.Unlock()
	for _, end := range open {
		failed = cmp.Or(failed, s.change(wire.RequestEndTransaction, end, nil))
	}
	return failed
}

// pull continues at the group's committed offset each time, as after a rebalance.
func (w *mixed) pull(s session) error {
	from, err := s.committed("pulls")
	if err != nil {
		return err
	}
	if from > w.pulled {
		w.T.Errorf("the group has received up to %d, and continues at %d", w.pulled, from)
	}
	cmd, err := s.Do(w.Ctx, wireclient.Pull(interop.PullHeader(mixedTopic, 0, max(from, 0))))
	if err != nil || cmd.Code != 0 {
		return cmp.Or(err, errors.New("no message"))
	}
	var v message.View
	for body := cmd.Body; len(body) > 0 && message.ParseView(body, &v) == nil; body = body[v.Size:] {
		w.note(w.byPull, string(v.Body))
		from = int64(v.QueueOffset) + 1
	}
	w.pulled = max(w.pulled, from)
	return s.change(wire.RequestUpdateConsumerOffset,
		wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "pulls", Topic: mixedTopic, CommitOffset: from}, nil)
}

// pop drops one message in four, which must then be delivered again.
func (w *mixed) pop(s session) error {
	popped, err := interop.PopMessages(w.Ctx, s.Client, wire.PopMessageRequestHeader{ConsumerGroup: "pops", Topic: mixedTopic, QueueID: -1,
		MaxMsgNums: 8, InvisibleTime: 2000, PollTime: 500, BornTime: time.Now().UnixMilli()})
	if err != nil {
		return err
	}
	for _, v := range popped.Messages {
		if rand.IntN(4) == 0 {
			continue
		}
		w.note(w.byPop, string(v.Body))
		err = cmp.Or(err, s.change(wire.RequestAckMessage, popped.AckHeader("broker-a", &v), nil))
	}
	return err
}

func (w *mixed) awaitDeliveries() {
	interop.Await(w.T, "the deliveries", func() error {
		w.messages.Lock()
		defer w.messages.Unlock()
		var missing []string
		for id := range w.due {
			if !w.byPull[id] || !w.byPop[id] {
				missing = append(missing, fmt.Sprint(strings.TrimLeft(id, "0"), " pulled=", w.byPull[id], " popped=", w.byPop[id]))
			}
		}
		return interop.Unless(missing == nil, "%d of %d are missing: %.500s", len(missing), len(w.due), strings.Join(missing, ", "))
	})
	w.messages.Lock()
	defer w.messages.Unlock()
	for id := range w.never {
		if w.byPull[id] || w.byPop[id] {
			w.T.Errorf("%s was delivered although it was recalled or rolled back", id)
		}
	}
	if len(w.due) == 0 || len(w.never) == 0 || w.changes.Load() == 0 {
		w.T.Errorf("a part of the workload has not run: %d due, %d never, %d changes", len(w.due), len(w.never), w.changes.Load())
	}
}
