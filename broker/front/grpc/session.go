package grpc

import (
	"errors"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/proto"

	"peregrine/broker/pop"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/wire"
)

// session is one client, identified by x-mq-client-id. Its calls may use any connection, since a
// load balancer can spread them. It lives while it has a running call and for sessionExpiry after
// the last, unless it is frozen; see endIfFrozen. It owns the messages that are renewed for it, and
// implements clients.Peer.
type session struct {
	server    *Server
	key       sessionKey
	client    clients.Client // constant
	recipient pop.Recipient  // constant
	bodies    bodySupport    // constant
	// The session has had a renewed delivery through a proxy, which no ping could confirm.
	proxied  atomic.Bool
	consumes atomic.Bool   // it has started a receive, or has adopted messages
	activity atomic.Uint32 // the number of different seconds in which it has started calls
	started  time.Time
	ended    atomic.Bool
	revoked  atomic.Bool              // the session has ended because its access was revoked
	judged   atomic.Pointer[acl.User] // the user as endIfRevoked last checked it

	// These are for a simple consumer; see watch.go. topics changes only under sessionTable.mu.
	topics     atomic.Pointer[[]*sessionTopic]
	endedEarly atomic.Pointer[groups.Pause] // the start of a pause, if the latest receive has ended early

	// Guarded by sessionTable.mu.
	calls     map[callRef]struct{} // the running calls
	crowded   bool                 // calls has been large; a Go map does not shrink by itself
	lastCall  time.Time
	lastHeard time.Time // the start of the latest call, to within a second
	owner     account.ID

	// registering orders the changes to the client registry. It is taken before mu.
	registering sync.Mutex

	mu sync.Mutex // guards the rest; leaf
	// The credentials of the call that sent the latest settings, since the password may have
	// changed.
	access         *acl.Call
	producers      []string // the topics that it sends to, which serve as producer groups
	consumer       *wire.ConsumerData
	subscribed     bool // consumer has the client's subscriptions, until register passes them on
	registered     time.Time
	requestTimeout time.Duration
	// The Telemetry streams, oldest first. A client has one through each node that it uses.
	telemetry   linked.List[*telemetry]
	pending     map[string]*pendingCall
	doubtWithin time.Duration // see doubt; 0 if nothing is to be done
	doubting    bool
}

// sessionKey identifies a session. It includes the user, so that one user cannot end or take over
// the session of another by repeating its client id.
type sessionKey struct{ user, clientID string }

func (c *call) sessionKey() sessionKey { return sessionKey{c.access.Username(), c.clientID} }

type sessionTable struct {
	memory *budget.Pool
	mu     sync.Mutex // guards the rest; leaf
	byID   map[sessionKey]*session
}

// remove takes c out of the table, which has it. The caller holds mu.
func (t *sessionTable) remove(c *session) {
	delete(t.byID, c.key)
	t.memory.Add(c.owner, -budget.SessionBytes-int64(len(c.simpleTopics()))*sessionTopicBytes)
}

func (t *sessionTable) find(key sessionKey) *session {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byID[key]
}

func (t *sessionTable) all() []*session {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Values(t.byID))
}

// rejoin is enter for an event loop. It returns nil if the session does not exist.
//
// hot: 0 allocs, one lock.
func (t *sessionTable) rejoin(c *call) *session {
	t.mu.Lock()
	defer t.mu.Unlock()
	found := t.byID[c.sessionKey()]
	if found != nil {
		found.addCall(c)
	}
	return found
}

// addCall notes the start of a call. The caller holds sessionTable.mu.
//
// hot: 0 allocs.
func (c *session) addCall(started *call) {
	c.calls[started.ref()] = struct{}{}
	if started.began.Sub(c.lastHeard) >= time.Second {
		c.lastHeard = started.began
		c.activity.Add(1)
	}
}

// enter returns the session of a call, creating it if needed. The caller must call leave. A full
// table drops a session without running calls; the others are bounded by the memory of their calls.
// It may block.
func (s *Server) enter(c *call) *session {
	t, key := &s.sessions, c.sessionKey()
	var dropped *session
	t.mu.Lock()
	found := t.byID[key]
	isNew := found == nil
	if isNew {
		owner := c.access.Account().Class()
		dropped = t.makeRoom()
		found = s.newSession(c)
		found.owner = owner
		t.byID[key] = found
		t.memory.Add(owner, budget.SessionBytes)
	}
	found.addCall(c)
	t.mu.Unlock()
	// End the dropped session only after unlocking, because end takes the table's lock itself.
	if dropped != nil {
		dropped.end(pop.Declined)
	}
	// After a restart of the broker, a new session takes over the renewal of the messages that its
	// client had. Skip this for a client that may never repeat a failed ack: if an ack failed
	// during the restart, that message would be renewed for hours.
	if isNew && !found.mayDropAcks() {
		found.adopt()
	}
	return found
}

// makeRoom removes a session without running calls if the table is full. The caller holds mu. It
// looks only at a sample, because the event loops need the lock. So the table outgrows its limit
// while nearly all sessions have calls.
func (t *sessionTable) makeRoom() (dropped *session) {
	limit := t.memory.Limit()
	if t.memory.Used()+budget.SessionBytes <= limit {
		return nil
	}
	var sample []budget.Candidate[*session]
	for _, c := range t.byID {
		sample = append(sample, budget.Candidate[*session]{Value: c, Owner: c.owner, Bytes: budget.SessionBytes,
			Since: c.started.UnixNano()})
		if len(sample) == sessionSearchMax {
			break
		}
	}
	var largest int64
	budget.Evict(sample, func() bool { return dropped == nil }, func(c *budget.Candidate[*session]) int64 {
		// Spare the sessions of a user that has few. If a large user keeps all its sessions busy,
		// none of those can be dropped, and a small user's sessions would otherwise displace each
		// other.
		held := t.memory.Held(c.Owner)
		largest = max(largest, held)
		hasFew := held < largest && held <= limit/8
		if hasFew || len(c.Value.calls) > 0 {
			return 0
		}
		dropped = c.Value
		t.remove(dropped)
		return c.Bytes
	})
	return dropped
}

func (s *Server) newSession(c *call) *session {
	created := &session{server: s, key: c.sessionKey(), started: time.Now(), requestTimeout: requestTimeoutDefault,
		access: c.copyAccess(), calls: map[callRef]struct{}{}, bodies: bodySupportOf(c.language, c.version)}
	// An SDK repeats an ack at the address from which it got the message. If the broker restarts
	// with another address, that ack never arrives, and an adopted message would block its queue
	// for hours. So the client then counts as another recipient.
	host, _, _ := net.SplitHostPort(s.Addr())
	created.recipient = s.Pop.RecipientOf(created.key.user, created.key.clientID+"@"+host)
	if c.access != nil {
		created.judged.Store(c.access.User())
	}
	created.client = clients.Client{Conn: clients.NewConnID(), Peer: created, Remote: c.conn.remote(), ID: c.clientID,
		Language: languageOf(c.language), Version: wire.Version, SDK: sdkVersion(c.version)}
	return created
}

// adopt renews the messages that the client had before a restart of the broker.
func (c *session) adopt() {
	if c.server.Pop.Adopt(c.recipient, c.client.Conn) {
		c.consumes.Store(true)
	}
	// The session may have ended and released its messages before Adopt ran. Release again, or the
	// adopted messages would be renewed for a session that no longer exists.
	if c.isOver() {
		c.server.Pop.Release(c.client.Conn, pop.Declined)
	}
}

// hot: 0 allocs, one lock.
func (c *session) leave(ref callRef) {
	t, now := &c.server.sessions, time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(c.calls, ref)
	c.lastCall = now
	if len(c.calls) == 0 && c.crowded {
		c.calls = map[callRef]struct{}{}
		c.crowded = false
	}
	c.crowded = c.crowded || len(c.calls) > sessionCallsKept
}

// isOver reports whether the session's calls must end.
func (c *session) isOver() bool { return c.ended.Load() }

// eachCall runs f on the loop of each running call.
func (c *session) eachCall(f func(*call)) {
	t := &c.server.sessions
	t.mu.Lock()
	refs := slices.Collect(maps.Keys(c.calls))
	t.mu.Unlock()
	for _, ref := range refs {
		ref.post(f)
	}
}

// sdkVersion returns the version that an SDK reports, or "unknown" if it is missing or implausible.
func sdkVersion(version string) string {
	unprintable := func(r rune) bool { return r <= ' ' || r > '~' }
	if version == "" || len(version) > sdkVersionBytesMax || strings.ContainsFunc(version, unprintable) {
		return "unknown"
	}
	return version
}

const sdkVersionBytesMax = 32

// languageOf converts the name that an SDK gives its language.
func languageOf(name string) wire.Language {
	switch name = strings.ToUpper(name); name {
	case "GOLANG":
		return wire.LanguageGo
	case "DOT_NET":
		return wire.LanguageDotNet
	}
	for language := range wire.LanguageNodeJS + 1 {
		if language.String() == name {
			return language
		}
	}
	return wire.LanguageOther
}

// end removes the session, ends its polls and streams, and makes its messages visible again.
func (c *session) end(why pop.Cause) {
	t := &c.server.sessions
	t.mu.Lock()
	// The session may have been removed already, and its client may have a new one under the key.
	if t.byID[c.key] == c {
		t.remove(c)
	}
	t.mu.Unlock()
	c.ended.Store(true)
	c.eachCall((*call).interrupt)
	c.registering.Lock()
	c.server.Clients.Remove(c.client.Conn)
	c.registering.Unlock()
	c.server.Pop.Release(c.client.Conn, why)
}

// Close implements clients.Peer. The registry may call it from within register.
func (c *session) Close(reason string) {
	c.server.Logger.Warn("ending a gRPC session", "client", c.client.ID, "remote", c.client.Remote, "reason", reason)
	go c.end(pop.Declined)
}

// ConsumersChanged implements clients.Peer. POP consumers do not rebalance.
func (c *session) ConsumersChanged(string) {}

// register applies change, which runs with mu held, and renews the session's entry in the client
// registry.
func (c *session) register(change func()) {
	c.registering.Lock()
	defer c.registering.Unlock()
	// session.end has removed the client from the registry, or is about to. A late call must not
	// register the client again.
	if c.isOver() {
		return
	}
	isSilent := c.isSilent()
	c.mu.Lock()
	producers, consumer := c.producers, c.consumer
	change()
	beat := c.heartbeat()
	// A silent consumer leaves its group, even if endIfFrozen spares its session. A failover gives
	// the Telemetry stream of a frozen client such a session on the new master. Members that pull
	// would otherwise leave a share of the queues to that client for as long as its stream lasts.
	if isSilent {
		beat.Consumers = nil
	}
	c.registered = time.Now()
	c.subscribed = false
	// Keep no copy of the subscriptions once beat has them. Their memory is charged in the
	// registry, but not in the session.
	if c.consumer != nil {
		c.consumer.SubscriptionDataSet = nil
	}
	c.mu.Unlock()

	registry := c.server.Clients
	leavesProducerGroup := !slices.Equal(producers, beat.Producers[:min(len(producers), len(beat.Producers))])
	leavesConsumerGroup := consumer != nil && (len(beat.Consumers) == 0 || beat.Consumers[0].GroupName != consumer.GroupName)
	if leavesProducerGroup || leavesConsumerGroup {
		// A heartbeat only adds groups. So leave all groups first, and let the heartbeat join the
		// current groups again.
		registry.Remove(c.client.Conn)
	}
	registry.Heartbeat(beat)
}

// heartbeat returns the session's registration. The caller holds mu.
func (c *session) heartbeat() *clients.Heartbeat {
	beat := &clients.Heartbeat{Client: c.client, Producers: c.producers}
	beat.Client.LastSeen = message.SteadyNow()
	beat.Client.Access = c.access
	if c.consumer != nil {
		beat.Consumers = []wire.ConsumerData{*c.consumer}
		// There are no new subscriptions to report. Send a heartbeat without subscriptions, so that
		// the registry keeps what the group's members have declared.
		if !c.subscribed {
			beat.Fingerprint = 1
			beat.WithoutSub = true
		}
	}
	return beat
}

// needsProducer reports whether produces would change anything.
//
// hot: 0 allocs.
func (c *session) needsProducer(topic string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !slices.Contains(c.producers, topic) && len(c.producers) < clients.GroupsPerConnectionMax
}

// produces makes the session a producer of topic, so that it gets transaction checks. It may block.
func (c *session) produces(topic string) {
	if c.needsProducer(topic) {
		c.register(func() { c.producers = append(slices.Clip(c.producers), topic) })
	}
}

// scanSessions ends expired sessions and keeps the others registered, until the loops exit.
func (s *Server) scanSessions() {
	ticker := time.NewTicker(scanInterval)
	defer ticker.Stop()
	for {
		select {
		case <-s.Front.Stopping():
			return
		case <-ticker.C:
		}
		for _, c := range s.sessions.all() {
			s.sessions.mu.Lock()
			expired := len(c.calls) == 0 && time.Since(c.lastCall) > sessionExpiry
			// Remove the session while the lock is still held, so that no new call enters it before
			// it is ended below.
			if expired && s.sessions.byID[c.key] == c {
				s.sessions.remove(c)
			}
			s.sessions.mu.Unlock()
			c.mu.Lock()
			due := time.Since(c.registered) >= min(registerInterval, message.Millis(s.Config.Get().ChannelExpiredTimeout).Duration()/4)
			c.mu.Unlock()
			if expired {
				c.end(pop.Abandoned)
				continue
			}
			c.endIfFrozen()
			if due {
				c.register(func() {})
			}
			// EndRevoked can miss a session that is created while it runs, so check here too.
			c.endIfRevoked()
		}
	}
}

// silenceMax returns how long a consumer may start no call and still keep its messages.
func (s *Server) silenceMax() time.Duration {
	return message.Millis(s.Config.Get().ChannelExpiredTimeout).Duration() + silenceGrace
}

// silence returns the time since the client last started a call that enters its session, such as a
// heartbeat or a receive.
func (c *session) silence() time.Duration {
	c.server.sessions.mu.Lock()
	defer c.server.sessions.mu.Unlock()
	return time.Since(c.lastHeard)
}

// isSilent reports whether the client has started no call for longer than a consumer may.
func (c *session) isSilent() bool { return c.silence() > c.server.silenceMax()+frozenDelay }

// endIfFrozen ends the session of a consumer that has been silent for too long (ConsumerManager).
// The kernel of a stopped process, or a proxy, keeps the Telemetry stream open, so the session
// would otherwise hold its messages for hours.
func (c *session) endIfFrozen() {
	// Leave a session that cannot hold messages. Its client may be healthy, and keep a Telemetry
	// stream to this node while it sends its heartbeats to another node.
	if !c.consumes.Load() || !c.isSilent() {
		return
	}
	c.server.Logger.Warn("a gRPC consumer has stopped sending heartbeats", "client", c.client.ID, "remote", c.client.Remote,
		"hint", "its messages are delivered again; if its listener blocks the client's only thread, raise channelExpiredTimeout")
	why := pop.Abandoned
	if c.proxied.Load() {
		why = pop.Unconfirmed // the proxy may have lost the messages
	}
	c.end(why)
}

// EndRevoked applies a change of users or policies to the sessions. It may block.
func (s *Server) EndRevoked() {
	for _, c := range s.sessions.all() {
		c.endIfRevoked()
	}
}

// endIfRevoked ends a session whose user is no longer admitted, or is denied its group. A silent
// Telemetry stream would keep it a member for ever. If only a topic is denied, the renewal of those
// messages ends.
func (c *session) endIfRevoked() {
	c.mu.Lock()
	access := c.access
	consumer := c.consumer
	c.mu.Unlock()
	if access == nil {
		return
	}
	user := access.CurrentUser()
	if user == nil || (consumer != nil && !access.MayConsume(acl.Group([]byte(consumer.GroupName)))) {
		c.revoked.Store(true)
		c.end(pop.Declined)
		return
	}

	// Release the messages of denied topics only once for each version of the user, and not in
	// every scan. Finding a session's messages takes time in proportion to all sessions.
	if consumer != nil && c.judged.Swap(user) != user {
		isDenied := func(topic string) bool { return !access.MayConsume(acl.Topic([]byte(topic))) }
		c.server.Pop.ReleaseTopics(c.client.Conn, pop.Declined, isDenied)
	}
}

var errRevoked = wire.NewError(wire.ResponseNoPermission, "the session has ended, because its user or the policies have changed")

// heartbeat keeps a session alive. It also registers a consumer that has sent no settings, as
// happens for minutes after a restart of the broker.
func (s *Server) heartbeat(from *call, r *pb.HeartbeatRequest) (proto.Message, error) {
	var consumer *wire.ConsumerData
	if r.GetGroup().GetName() != "" && r.ClientType != pb.ClientType_PRODUCER {
		var err error
		if consumer, _, err = s.consumerOf(r.Group, r.ClientType); err != nil {
			return nil, err
		}
	}
	c := s.enter(from)
	defer c.leave(from.ref())
	if consumer != nil {
		beat := clients.Heartbeat{Client: c.client, Consumers: []wire.ConsumerData{*consumer}, Fingerprint: 1, WithoutSub: true}
		if err := s.admitClient(from, &beat); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	isNew := consumer != nil && c.consumer == nil
	c.mu.Unlock()
	if isNew {
		c.register(func() {
			// Settings may have arrived since the check, and they take precedence.
			if c.consumer == nil {
				c.consumer = consumer
			}
		})
	}
	return &pb.HeartbeatResponse{Status: statusOK}, nil
}

// admitClient passes a registration with at most one consumer through clients.Admission. It may
// block.
func (s *Server) admitClient(from *call, beat *clients.Heartbeat) error {
	asked := beat.Consumers
	admission := clients.Admission{Registry: s.Clients, Groups: s.Groups, Topics: s.Topics, Writes: s.Writes, IsMaster: s.IsMaster}
	overShare, rejection := admission.Admit(from.copyAccess().Account(), beat)
	switch {
	case rejection != nil:
		return rejection
	case len(beat.Consumers) == len(asked):
		return nil
	case overShare != nil:
		return overShare
	}
	return errors.New("group " + asked[0].GroupName + " cannot be created; see the broker's log")
}

// consumerOf returns a consumer's registration, without subscriptions, and its group's settings.
func (s *Server) consumerOf(group *pb.Resource, kind pb.ClientType) (*wire.ConsumerData, *wire.SubscriptionGroupConfig, error) {
	name, err := s.checkGroup(resourceOf(group))
	if err != nil {
		return nil, nil, err
	}
	consumer := &wire.ConsumerData{GroupName: name, ConsumeType: wire.ConsumeActively, MessageModel: wire.ModelClustering,
		ConsumeFromWhere: wire.ConsumeFromLastOffset}
	if kind == pb.ClientType_PUSH_CONSUMER || kind == pb.ClientType_LITE_PUSH_CONSUMER {
		consumer.ConsumeType = wire.ConsumePassively
	}
	config, err := s.groupConfig(name)
	return consumer, config, err
}

// notifyClientTermination ends the caller's session.
func (s *Server) notifyClientTermination(from *call, _ *pb.NotifyClientTerminationRequest) (proto.Message, error) {
	if c := s.sessions.find(from.sessionKey()); c != nil {
		c.end(pop.Declined)
	}
	return &pb.NotifyClientTerminationResponse{Status: statusOK}, nil
}
