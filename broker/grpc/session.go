package grpc

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/acl"
	"peregrine/broker/clients"
	"peregrine/internal/message"
	"peregrine/wire"
)

// session is one client, identified by x-mq-client-id. Its calls may use any connection, since a
// load balancer can spread them. It lives while it has a running call and for sessionExpiry after
// the last, and it owns the messages that are renewed for it. It implements clients.Peer.
type session struct {
	server  *Server
	key     string         // see sessionKey
	client  clients.Client // constant
	started time.Time
	ctx     context.Context
	cancel  context.CancelFunc

	// Guarded by sessionTable.mu.
	calls    int
	lastCall time.Time

	// registering orders the changes to the client registry. It is taken before mu.
	registering sync.Mutex

	mu             sync.Mutex // guards the rest; leaf
	access         *acl.Call  // of the latest settings, since the password may have changed
	producers      []string   // topics, which are its producer groups
	consumer       *wire.ConsumerData
	subscribed     bool // consumer has the client's subscriptions, until register passes them on
	registered     time.Time
	requestTimeout time.Duration
	telemetry      *telemetry // the latest stream, or nil
	pending        map[string]*pendingCall
}

type sessionTable struct {
	limit int
	mu    sync.Mutex // guards byID; leaf
	byID  map[string]*session
}

func (t *sessionTable) find(id string) *session {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byID[id]
}

func (t *sessionTable) all() []*session {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Values(t.byID))
}

// enter returns the session of a call, creating it if needed. The caller must call leave. A full
// table drops a session without running calls; the others are bounded by the memory of their calls.
func (s *Server) enter(ctx context.Context) *session {
	t, key := &s.sessions, sessionKey(ctx)
	var dropped *session
	t.mu.Lock()
	c := t.byID[key]
	if c == nil {
		if len(t.byID) >= t.limit {
			for _, other := range t.byID {
				if other.calls == 0 {
					dropped = other
					delete(t.byID, other.key)
					break
				}
			}
		}
		c = &session{server: s, key: strings.Clone(key), started: time.Now(), requestTimeout: requestTimeoutDefault, access: accessOf(ctx)}
		c.client = clients.Client{Conn: clients.NewConnID(), Peer: c, Remote: connOf(ctx).remote, ID: strings.Clone(clientID(ctx)),
			Language: languageOf(header(ctx, "x-mq-language")), Version: wire.Version, SDK: sdkVersion(ctx)}
		c.ctx, c.cancel = context.WithCancel(s.stopping)
		t.byID[c.key] = c
	}
	c.calls++
	t.mu.Unlock()
	if dropped != nil {
		dropped.end()
	}
	return c
}

func (c *session) leave() {
	t := &c.server.sessions
	t.mu.Lock()
	defer t.mu.Unlock()
	c.calls--
	c.lastCall = time.Now()
}

// sdkVersion returns the version that an SDK reports, or "unknown" if it is missing or implausible.
func sdkVersion(ctx context.Context) string {
	version := header(ctx, "x-mq-client-version")
	unprintable := func(r rune) bool { return r <= ' ' || r > '~' }
	if version == "" || len(version) > sdkVersionBytesMax || strings.ContainsFunc(version, unprintable) {
		return "unknown"
	}
	return strings.Clone(version)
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
func (c *session) end() {
	t := &c.server.sessions
	t.mu.Lock()
	if t.byID[c.key] == c {
		delete(t.byID, c.key)
	}
	t.mu.Unlock()
	c.cancel()
	c.registering.Lock()
	c.server.Clients.ConnClosed(c.client.Conn)
	c.registering.Unlock()
	c.server.Pop.Release(c.client.Conn)
}

// Close implements clients.Peer. The registry may call it from within register.
func (c *session) Close(reason string) {
	c.server.Logger.Warn("ending a gRPC session", "client", c.client.ID, "remote", c.client.Remote, "reason", reason)
	go c.end()
}

// ConsumersChanged implements clients.Peer. POP consumers do not rebalance.
func (c *session) ConsumersChanged(string) {}

// register applies change, which runs with mu held, and renews the session's entry in the client
// registry.
func (c *session) register(change func()) {
	c.registering.Lock()
	defer c.registering.Unlock()
	if c.ctx.Err() != nil {
		return
	}
	c.mu.Lock()
	producers, consumer := c.producers, c.consumer
	change()
	beat := c.heartbeat()
	c.registered = time.Now()
	c.subscribed = false
	if c.consumer != nil { // only the registry has a budget for subscriptions
		c.consumer.SubscriptionDataSet = nil
	}
	c.mu.Unlock()

	registry := c.server.Clients
	if !slices.Equal(producers, beat.Producers[:min(len(producers), len(beat.Producers))]) ||
		consumer != nil && (len(beat.Consumers) == 0 || beat.Consumers[0].GroupName != consumer.GroupName) {
		registry.ConnClosed(c.client.Conn) // leaves the groups that no longer apply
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
		if !c.subscribed { // keep the subscriptions that the members have declared
			beat.Fingerprint = 1
			beat.WithoutSub = true
		}
	}
	return beat
}

// produces makes the session a producer of topic, so that it gets transaction checks.
func (c *session) produces(topic string) {
	c.mu.Lock()
	known := slices.Contains(c.producers, topic) || len(c.producers) >= clients.GroupsPerConnectionMax
	c.mu.Unlock()
	if !known {
		c.register(func() { c.producers = append(slices.Clip(c.producers), topic) })
	}
}

// scanSessions ends expired sessions and keeps the others registered, until Stop.
func (s *Server) scanSessions() {
	ticker := time.NewTicker(scanInterval)
	defer ticker.Stop()
	for {
		select {
		case <-s.stopping.Done():
			return
		case <-ticker.C:
		}
		for _, c := range s.sessions.all() {
			s.sessions.mu.Lock()
			expired := c.calls == 0 && time.Since(c.lastCall) > sessionExpiry
			if expired && s.sessions.byID[c.key] == c { // so that no call enters it before it ends
				delete(s.sessions.byID, c.key)
			}
			s.sessions.mu.Unlock()
			c.mu.Lock()
			due := time.Since(c.registered) >= registerInterval
			c.mu.Unlock()
			if expired {
				c.end()
			} else if due {
				c.register(func() {})
			}
		}
	}
}

// Heartbeat keeps a session alive. It also registers a consumer that has sent no settings, as
// happens for minutes after a restart of the broker.
func (s *Server) Heartbeat(ctx context.Context, r *pb.HeartbeatRequest) (*pb.HeartbeatResponse, error) {
	var consumer *wire.ConsumerData
	if r.GetGroup().GetName() != "" && r.ClientType != pb.ClientType_PRODUCER {
		var err error
		if consumer, _, err = s.consumerOf(r.Group, r.ClientType); err != nil {
			return nil, err
		}
	}
	c := s.enter(ctx)
	defer c.leave()
	c.mu.Lock()
	isNew := consumer != nil && c.consumer == nil
	c.mu.Unlock()
	if isNew {
		c.register(func() {
			if c.consumer == nil {
				c.consumer = consumer
			}
		})
	}
	return &pb.HeartbeatResponse{Status: statusOK}, nil
}

// consumerOf returns a consumer's registration, without subscriptions, and its group's settings.
func (s *Server) consumerOf(group *pb.Resource, kind pb.ClientType) (*wire.ConsumerData, *wire.SubscriptionGroupConfig, error) {
	name, err := checkGroup(group)
	if err != nil {
		return nil, nil, err
	}
	consumer := &wire.ConsumerData{GroupName: name, ConsumeType: wire.ConsumeActively, MessageModel: wire.ModelClustering,
		ConsumeFromWhere: wire.ConsumeFromLastOffset}
	if kind == pb.ClientType_PUSH_CONSUMER {
		consumer.ConsumeType = wire.ConsumePassively
	}
	config, err := s.groupConfig(name)
	return consumer, config, err
}

// NotifyClientTermination ends the caller's session.
func (s *Server) NotifyClientTermination(
	ctx context.Context, _ *pb.NotifyClientTerminationRequest,
) (*pb.NotifyClientTerminationResponse, error) {
	if c := s.sessions.find(sessionKey(ctx)); c != nil {
		c.end()
	}
	return &pb.NotifyClientTerminationResponse{Status: statusOK}, nil
}
