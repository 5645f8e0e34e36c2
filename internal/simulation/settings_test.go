package simulation

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/broker/pop"
	"peregrine/wire"
)

const (
	// passwordPrefix begins every password, so that a search finds any of them.
	passwordPrefix = "secret-"
	adminUser      = "admin"
	policyHolder   = "holder"
	// lockPeriod is rocketmq.broker.rebalance.lockMaxLiveTime.
	lockPeriod = time.Minute
)

// caller makes a request.
type caller func(code wire.RequestCode, header any, body []byte) response

// setting is one thing that an administrator changes, such as a user, and no client uses. Its value
// is a number, or 0 while it does not exist.
type setting struct {
	kind, name string
	// writes has the changes that may be the last, and before them those that a restore may go back
	// to.
	writes []write
}

type write struct {
	value int
	at    time.Time
	sure  bool // it was acknowledged, or has been read
}

// possible returns the values that the broker may have.
func (e *setting) possible() (values []int) {
	for _, w := range slices.Backward(e.writes) {
		values = append(values, w.value)
		if w.sure {
			return values
		}
	}
	return append(values, 0)
}

// settingKinds says how to write and to read each kind of setting. A read returns -1 for something
// that no write has made.
var settingKinds = map[string]struct {
	write func(call caller, name string, value int) response
	read  func(call caller, name string) (value int, r response)
}{
	"topic": {writeTopic, readTopic}, "group": {writeGroup, readGroup}, "forbidden": {writeForbidden, readForbidden},
	"mode": {writeMode, readMode}, "user": {writeUser, readUser}, "policy": {writePolicy, readPolicy}, "quota": {writeQuota, readQuota},
	"setting": {writeSetting, readSetting},
}

func (s *simulation) hasKind(kind string) bool {
	return s.node.cfg.AuthenticationEnabled || kind != "user" && kind != "policy"
}

func (s *simulation) credentials() wire.Credentials {
	if !s.node.cfg.AuthenticationEnabled {
		return wire.Credentials{}
	}
	return wire.Credentials{AccessKey: adminUser, SecretKey: passwordPrefix + adminUser}
}

// set takes what, which is one of settingKinds, name and value. Without a value it deletes.
func (s *simulation) set(st step) {
	s.up()
	if s.hasKind(st.text("what")) && s.conn != nil {
		s.setThrough(s.call, st)
	}
}

func (s *simulation) setThrough(call caller, st step) *setting {
	kind := st.text("what")
	name := kind + "-" + st.text("name")
	if s.settings[name] == nil {
		s.settings[name] = &setting{kind: kind, name: name}
	}
	e := s.settings[name]
	value := st.number("value")
	r := settingKinds[kind].write(call, name, value)
	// It is an error to delete a policy that does not exist.
	absent := value == 0 && slices.Contains(e.possible(), 0)
	if !r.ok() && !absent {
		s.checkRejection(name, r)
	}
	e.writes = append(e.writes, write{value: value, at: time.Now(), sure: r.ok()})
	if r.ok() {
		s.outcome.Changes++
	}
	return e
}

// mayBeOnItsWay reports whether the master may not have read the last write from the catalog yet.
// A broker's setting is acknowledged by the replica that was asked, which can be a slave.
func (e *setting) mayBeOnItsWay() bool {
	return e.kind == "setting" && time.Since(e.writes[len(e.writes)-1].at) < time.Second
}

// auditSettings fails if an acknowledged change is undone.
func (s *simulation) auditSettings() (complaint string) {
	for _, name := range slices.Sorted(maps.Keys(s.settings)) {
		e := s.settings[name]
		call := s.call
		if e.kind == "setting" { // a slave responds for itself, and may be cut off from the controllers
			call = s.callAt(s.cluster.elected)
		}
		value, r := settingKinds[e.kind].read(call, name)
		switch {
		case !r.ok() || !s.onMaster():
			complaint = fmt.Sprintf("%s cannot be read: code %d", name, r.code)
		case value == -1 && e.kind == "topic" && s.cluster != nil && isHalfWritten(e.possible(), r):
		case !slices.Contains(e.possible(), value) && e.mayBeOnItsWay():
			complaint = name + " has not reached the master"
		case !slices.Contains(e.possible(), value):
			s.fail("lost change", "%s has the value %d instead of one of %v, where 0 stands for none", name, value, e.possible())
		case len(e.possible()) > 1 && e.writes[len(e.writes)-1].at.Before(s.started):
			e.writes = append(e.writes, write{value: value, at: time.Now(), sure: true})
		}
	}
	return complaint
}

// acceptedChange tries each kind of change at a node without a master. It returns one that the node
// accepts, or "".
func (s *simulation) acceptedChange(n *node) string {
	conn, err := s.dial(n.addr())
	if err != nil {
		return ""
	}
	defer conn.Close()
	for kind := range strings.FieldsSeq(changeKinds) {
		if s.hasKind(kind) && makeChange(callOn(conn, clientTimeout), kind) {
			return kind
		}
	}
	return ""
}

const changeKinds = "topic group forbidden mode user policy quota deletion reset commit lock"

// makeChange reports whether a change has succeeded. The model does not follow it.
func makeChange(call caller, kind string) bool {
	switch kind {
	case "deletion":
		return writeTopic(call, "A", 0).ok()
	case "reset":
		return resetOffsets(call, "A").ok()
	case "commit":
		h := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: pullGroup, Topic: "A"}
		return call(wire.RequestUpdateConsumerOffset, h, nil).ok()
	case "lock":
		return lockQueue(call, "misdirected", 9)
	}
	return settingKinds[kind].write(call, kind+"-misdirected", 1).ok()
}

// decoded returns the body of a response, or the zero value.
func decoded[T any](r response) (body T) {
	if r.ok() && len(r.Body) > 0 {
		if err := json.Unmarshal(r.Body, &body); err != nil {
			panic(violation{"bad response", fmt.Sprintf("%v: %s", err, r.Body)})
		}
	}
	return body
}

// numberAfter returns the number that follows a prefix, or -1.
func numberAfter(prefix, text string) int {
	n, err := strconv.Atoi(strings.TrimPrefix(text, prefix))
	if err != nil {
		return -1
	}
	return n
}

func topicShape(value int) (perm, read, write int32) {
	write = int32(1 + value%5)
	return []int32{6, 4, 2}[value%3], write + int32(value%4), write
}

// staticTopic has one more logical queue than its value.
const staticTopic = "topic-b"

func writeTopic(call caller, name string, value int) response {
	if value == 0 {
		return call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: name}, nil)
	}
	h := &wire.CreateTopicRequestHeader{Topic: name, DefaultTopic: "TBW102", TopicFilterType: "SINGLE_TAG",
		Attributes: new(fmt.Sprint("+reserve.time=", value))}
	h.Perm, h.ReadQueueNums, h.WriteQueueNums = topicShape(value)
	if name == staticTopic {
		const mapping = `{"topic":%q,"bname":%q,"totalQueues":%d,"hostedQueues":{1:[{"bname":%[2]q,"queueId":0}]}}`
		return call(wire.RequestUpdateAndCreateStaticTopic, h, fmt.Appendf(nil, mapping, name, brokerName, value+1))
	}
	return call(wire.RequestUpdateAndCreateTopic, h, nil)
}

// topicConfig returns a config without a name if there is no such topic.
func topicConfig(call caller, name string) (wire.TopicConfig, response) {
	r := call(wire.RequestGetTopicConfig, &wire.TopicRequestHeader{Topic: name}, nil)
	config := decoded[wire.TopicConfig](r)
	if r.code == wire.ResponseTopicNotExist {
		r.code = wire.ResponseSuccess
	}
	return config, r
}

func readTopic(call caller, name string) (int, response) {
	config, r := topicConfig(call, name)
	if config.TopicName == "" {
		return 0, r
	}
	value := numberAfter("", config.Attributes["reserve.time"])
	if !hasShape(config, value) {
		return -1, r
	}
	return value, r
}

func hasShape(config wire.TopicConfig, value int) bool {
	if m := config.Mapping; config.TopicName == staticTopic && (m == nil || int(m.TotalQueues) != value+1 || len(m.HostedQueues[1]) != 1) {
		return false
	}
	perm, read, write := topicShape(max(value, 0))
	return config.Perm == perm && config.ReadQueueNums == read && config.WriteQueueNums == write
}

func writeGroup(call caller, name string, value int) response {
	if value == 0 {
		h := &wire.DeleteSubscriptionGroupRequestHeader{GroupName: name, CleanOffset: true, Cluster: true}
		return call(wire.RequestDeleteSubscriptionGroup, h, nil)
	}
	return call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Appendf(nil, `{"groupName":%q,"retryMaxTimes":%d}`, name, value))
}

// readGroup reads all groups, because the request for one would create it.
func readGroup(call caller, name string) (int, response) {
	r := call(wire.RequestGetAllSubscriptionGroupConfig, nil, nil)
	return int(decoded[wire.SubscriptionGroupWrapper](r).SubscriptionGroupTable[name].RetryMaxTimes), r
}

// writeForbidden takes the values 0 and 1.
func writeForbidden(call caller, name string, value int) response {
	return call(wire.RequestUpdateAndGetGroupForbidden,
		&wire.GroupForbiddenRequestHeader{Group: name, Topic: brokerName, Readable: new(value == 0)}, nil)
}

func readForbidden(call caller, name string) (int, response) {
	r := call(wire.RequestUpdateAndGetGroupForbidden, &wire.GroupForbiddenRequestHeader{Group: name, Topic: brokerName}, nil)
	if decoded[struct{ Readable bool }](r).Readable {
		return 0, r
	}
	return 1, r
}

func writeMode(call caller, name string, value int) response {
	return call(wire.RequestSetMessageRequestMode, nil,
		wire.EncodeBody(pop.Mode{ConsumerGroup: name, Topic: brokerName, Mode: "POP", PopShareQueueNum: int32(value)}))
}

func readMode(call caller, name string) (int, response) {
	r := call(wire.RequestGetAllMessageRequestMode, nil, nil)
	modes := decoded[struct {
		MessageRequestModeMap map[string]map[string]pop.Mode
	}](r)
	return int(modes.MessageRequestModeMap[brokerName][name].PopShareQueueNum), r
}

func writeQuota(call caller, name string, value int) response {
	h := &wire.UpdateQuotaRequestHeader{Subject: wire.SubjectTopic + name, ProduceBytes: new(int64(value))}
	return call(wire.RequestUpdateQuota, h, nil)
}

func readQuota(call caller, name string) (int, response) {
	r := call(wire.RequestListQuotas, nil, nil)
	for _, q := range decoded[wire.QuotaList](r).Quotas {
		if q.Subject == wire.SubjectTopic+name {
			return int(q.ProduceBytes), r
		}
	}
	return 0, r
}

func writeUser(call caller, name string, value int) response {
	h := &wire.UserRequestHeader{Username: name}
	if value == 0 {
		return call(wire.RequestAuthDeleteUser, h, nil)
	}
	code := wire.RequestAuthUpdateUser
	if old, _ := readUser(call, name); old == 0 {
		code = wire.RequestAuthCreateUser
	}
	return call(code, h, wire.EncodeBody(wire.UserInfo{Password: fmt.Sprint(passwordPrefix, value), UserType: "Normal"}))
}

func readUser(call caller, name string) (int, response) {
	r := call(wire.RequestAuthGetUser, &wire.UserRequestHeader{Username: name}, nil)
	user := decoded[wire.UserInfo](r)
	if user.Username == "" {
		return 0, r
	}
	return numberAfter(passwordPrefix, user.Password), r
}

// writePolicy keeps the value as the source address of an entry.
func writePolicy(call caller, name string, value int) response {
	subject := wire.SubjectUser + policyHolder
	if r := writeUser(call, policyHolder, 1); !r.ok() {
		return r
	}
	if value == 0 {
		return call(wire.RequestAuthDeleteACL, &wire.DeleteACLRequestHeader{Subject: subject, Resource: "Topic:" + name}, nil)
	}
	entry := wire.PolicyEntryInfo{Resource: "Topic:" + name, Actions: []string{"Pub"}, Decision: "Allow",
		SourceIPs: []string{fmt.Sprint("10.1.1.", value)}}
	return call(wire.RequestAuthUpdateACL, &wire.ACLRequestHeader{Subject: subject},
		wire.EncodeBody(wire.ACLInfo{Subject: subject, Policies: []wire.PolicyInfo{{Entries: []wire.PolicyEntryInfo{entry}}}}))
}

func readPolicy(call caller, name string) (int, response) {
	r := call(wire.RequestAuthListACL, &wire.ListACLsRequestHeader{}, nil)
	for _, acl := range decoded[[]wire.ACLInfo](r) {
		for _, policy := range acl.Policies {
			for _, entry := range policy.Entries {
				if entry.Resource == "Topic:"+name {
					return numberAfter("10.1.1.", strings.Join(entry.SourceIPs, ",")), r
				}
			}
		}
	}
	return 0, r
}

// checkPasswords fails if the log or the tier has one in clear.
func (s *simulation) checkPasswords() {
	for _, n := range s.nodes() {
		if n.hasInLog(passwordPrefix, false) {
			s.fail("password in clear", "the log of %s has a password", n.name)
		}
	}
	if name := s.node.tier.exposing.Load(); name != nil {
		s.fail("password in clear", "the tier's object %s has a password", *name)
	}
}

// queueLock is the last grant of a queue's lock.
type queueLock struct {
	client string
	at     time.Time // of the request
}

// lock lets a client ask for the lock of a queue, or with release give it up. The request has a
// connection of its own that stays open, because the end of that would release the lock.
func (s *simulation) lock(st step) {
	s.up()
	conn, err := s.dial(s.node.addr())
	if err != nil {
		return
	}
	call := callOn(conn, clientTimeout)
	client := st.text("client")
	queue := st.number("queue")
	last := s.locks[queue]
	if st.has("release") {
		call(wire.RequestUnlockBatchMQ, nil, lockBody(client, queue))
		if last.client == client {
			delete(s.locks, queue)
		}
		return
	}
	asked := time.Now()
	if !lockQueue(call, client, queue) {
		return
	}
	if held := time.Since(last.at); last.client != client && held < lockPeriod {
		s.fail("second lock", "%s gets the lock of queue %d, %v after %s got it", client, queue, held, last.client)
	}
	s.locks[queue] = queueLock{client, asked}
}

func lockBody(client string, queue int) []byte {
	return wire.EncodeBody(wire.LockBatchBody{ConsumerGroup: pullGroup, ClientID: client,
		MQSet: []wire.MessageQueue{{BrokerName: brokerName, Topic: brokerName, QueueID: int32(queue)}}})
}

func lockQueue(call caller, client string, queue int) (granted bool) {
	r := call(wire.RequestLockBatchMQ, nil, lockBody(client, queue))
	return len(decoded[wire.LockBatchResponseBody](r).LockOKMQSet) > 0
}
