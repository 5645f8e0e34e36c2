package registrar

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"time"

	"peregrine/internal/loop"
	"peregrine/wire"
	"peregrine/wire/client"
)

// plainBodyMax is the size above which a registration is compressed, to fit in a frame.
const plainBodyMax = wire.MaxFrameSize - 64<<10

// A registration has at most pageTopics topics, so that a name server with little memory can read
// it. With AlwaysFull the name server deletes what the first page lacks until the next arrives, so
// a page has as many as a JSON body can.
const pageTopics, alwaysFullPageTopics = 2000, 20_000

// queuesPerTopic logical queues count as a topic in a page. Otherwise one tenant's static topics
// could exceed wire.BodyElementsMax, and the broker could not register those of the others.
const queuesPerTopic = 8

// update collects the changes for the next registration.
type update struct {
	topics  map[string]wire.TopicConfig
	version *wire.DataVersion // nil if nothing changed
	full    bool              // send the whole table
	done    chan struct{}     // closed when the attempt has succeeded or failed
}

func newUpdate() update {
	return update{topics: map[string]wire.TopicConfig{}, done: make(chan struct{})}
}

// session maintains the registration with one name server.
type session struct {
	r      *Registrar
	addr   string
	listed string // the broker's address
	cancel context.CancelFunc
	wake   loop.Signal
	ended  chan struct{} // closed when run has returned

	// Guarded by Registrar.mu.
	next       update
	registered bool
	asMaster   bool      // the last registration on this connection was with id 0
	busySince  time.Time // start of the attempt in progress, if any
	abandon    func()    // makes that attempt fail
	master     wire.RegisterBrokerResponseHeader
	masterTime time.Time // of that response

	// Owned by run.
	id      int64            // of the last registration
	client  *client.Client   // nil while disconnected
	fullDue time.Time        // zero while disconnected
	version wire.DataVersion // of the last registration on this connection
	failing bool             // the current outage has been logged
	// detour is 0 for a connection to addr, and otherwise a place in Options.OwnHosts, from 1.
	detour int
}

// wakeLocked starts the next attempt, and appends it to attempts if the name server is responsive.
func (s *session) wakeLocked(attempts []chan struct{}) []chan struct{} {
	if s.registered && (s.busySince.IsZero() || time.Since(s.busySince) < syncWait/2) {
		attempts = append(attempts, s.next.done)
	}
	s.wake.Notify()
	return attempts
}

func (s *session) run(ctx context.Context) {
	defer close(s.ended)
	defer s.unregister()
	retry := loop.Backoff{Min: retryMin, Max: retryMax}
	for {
		err := s.attempt(ctx)
		if err == nil {
			select {
			case <-s.wake:
			case <-time.After(time.Until(s.fullDue)):
			case <-s.client.Done():
				err = s.client.Err()
			case <-ctx.Done():
			}
		}
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			retry.Reset()
			continue
		}
		s.fail(err)
		if !retry.Sleep(ctx) {
			return
		}
	}
}

// attempt sends the pending changes, or the whole table if that is due. Changes are sent alone
// where possible, because a full table with a new version undoes mqadmin wipeWritePerm.
func (s *session) attempt(ctx context.Context) (err error) {
	ctx, abandon := context.WithCancel(ctx)
	defer abandon()
	r := s.r
	r.mu.Lock()
	s.busySince = time.Now()
	s.abandon = abandon
	s.awaitSuccessorLocked(ctx)
	u, settings := s.next, r.settings
	s.next = newUpdate()
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		s.registered = err == nil
		s.busySince = time.Time{}
		r.mu.Unlock()
		close(u.done)
	}()

	first := s.client == nil
	s.id = settings.ID
	if first {
		addr := s.addr
		if _, port, _ := net.SplitHostPort(addr); s.detour > 0 {
			addr = net.JoinHostPort(r.opts.OwnHosts[s.detour-1], port)
		}
		dialing, cancel := context.WithTimeout(ctx, dialTimeout)
		conn, err := r.opts.Security.Dial(dialing, addr, wire.EncodingJSON)
		cancel()
		if err != nil {
			return err
		}
		s.client = client.New(conn, client.Options{Timeout: settings.Timeout, FollowDNS: true})
	}
	if !first && !settings.AlwaysFull && !u.full {
		if u.version != nil {
			err = s.register(ctx, settings, u.topics, *u.version, false)
		}
		if err != nil || time.Now().Before(s.fullDue) {
			return err
		}
	}
	// Ask before reading the topics. In the other order the broker could begin to serve in between,
	// and an outdated table would be registered as complete.
	isComplete := r.opts.IsServing != nil && r.opts.IsServing()
	configs, version := r.opts.Topics()
	topics := make(map[string]wire.TopicConfig, len(configs))
	for _, config := range configs {
		topics[config.TopicName] = config
	}
	if err := s.register(ctx, settings, topics, version, isComplete); err != nil {
		return err
	}
	s.fullDue = time.Now().Add(settings.Period)
	s.failing = false
	if first {
		r.opts.Logger.Info("registered with name server", "namesrv", s.addr, "topics", len(topics))
	}
	return nil
}

// awaitSuccessorLocked returns once a registration would not take the master out of the routes.
// The caller holds Registrar.mu, which is released meanwhile.
func (s *session) awaitSuccessorLocked(ctx context.Context) {
	r := s.r
	for waiting := s.asMaster; waiting && r.settings.ID != 0 && time.Now().Before(r.successorDue); {
		r.mu.Unlock()
		waiting = s.listedMaster(ctx) == s.listed && loop.Sleep(ctx, successorPoll)
		r.mu.Lock()
	}
}

// listedMaster returns the address of the master in the name server's routes, or "" if it does not
// name one.
func (s *session) listedMaster(ctx context.Context) string {
	header := wire.GetBrokerMemberGroupRequestHeader{ClusterName: s.r.opts.Cluster, BrokerName: s.r.opts.Broker}
	response, err := s.client.Call(ctx, wire.RequestGetBrokerMemberGroup, header, nil)
	var body wire.BrokerMemberGroupBody
	if err != nil || wire.DecodeBody(response.Body, &body) != nil {
		return ""
	}
	return body.BrokerMemberGroup.BrokerAddrs[0]
}

// register sends topics in pages, which name servers merge. Retry topics come last. With
// isComplete, each page says which range of names it covers.
func (s *session) register(
	ctx context.Context, settings Settings, topics map[string]wire.TopicConfig, version wire.DataVersion, isComplete bool,
) error {
	size := pageTopics
	if settings.AlwaysFull {
		size = alwaysFullPageTopics
	}
	names := slices.Sorted(maps.Keys(topics))
	// % sorts before all other characters of a name, so the reverse order puts the retry topics
	// last.
	slices.Reverse(names)
	header := wire.RegisterBrokerRequestHeader{Complete: isComplete}
	for more := true; more; more = len(names) > 0 {
		page := firstPage(topics, names, size)
		header.Before = header.From
		header.From = ""
		if isComplete && len(page) < len(names) {
			header.From = names[len(page)-1]
		}
		names = names[len(page):]

		// Give each page its own version, and the last page the real version. A name server updates
		// the topics that it knows only if the version differs from the previous one, and so would
		// ignore the changes in all pages but the first.
		ofPage := version
		if version != s.version && !settings.AlwaysFull {
			ofPage.Timestamp -= int64(len(names))
		}
		limited, cancel := context.WithTimeout(ctx, settings.Timeout)
		err := s.registerPage(limited, header, page, ofPage)
		cancel()
		if err != nil {
			return err
		}
	}
	s.version = version
	return nil
}

// firstPage returns the first of the named topics, until they count as size.
func firstPage(topics map[string]wire.TopicConfig, names []string, size int) map[string]wire.TopicConfig {
	page := map[string]wire.TopicConfig{}
	for _, name := range names {
		page[name] = topics[name]
		size--
		if m := topics[name].Mapping; m != nil {
			size -= 1 + len(m.HostedQueues)/queuesPerTopic
		}
		if size <= 0 {
			break
		}
	}
	return page
}

// registerPage takes only the range of names from scope.
func (s *session) registerPage(
	ctx context.Context, scope wire.RegisterBrokerRequestHeader, topics map[string]wire.TopicConfig, version wire.DataVersion,
) error {
	o := &s.r.opts
	header := wire.RegisterBrokerRequestHeader{
		ClusterName: o.Cluster, BrokerName: o.Broker, BrokerID: s.id, BrokerAddr: s.listed, HAServerAddr: o.HAAddr,
		EnableActingMaster: new(false), Complete: scope.Complete, From: scope.From, Before: scope.Before, ZoneName: o.Zone,
	}
	table := &wire.RegisterBrokerBody{TopicConfigSerializeWrapper: wire.TopicConfigSerializeWrapper{DataVersion: version}}
	for _, config := range topics {
		table.TopicConfigSerializeWrapper.Add(config, false)
	}
	body := wire.AppendRegistration(nil, table, false, wire.Version)
	header.Compressed = len(body) > plainBodyMax
	if header.Compressed {
		body = wire.AppendRegistration(body[:0], table, true, wire.Version)
	}
	header.BodyCRC32 = wire.RegistrationCRC(body)
	response, err := s.client.Call(ctx, wire.RequestRegisterBroker, header, body)
	if err != nil {
		return err
	}
	var master wire.RegisterBrokerResponseHeader
	err = wire.DecodeHeader(response, &master)
	s.r.mu.Lock()
	defer s.r.mu.Unlock()
	s.asMaster = s.id == 0
	s.master = master
	s.masterTime = time.Now()
	return err
}

// fail makes the next attempt register in full. It drops the connection, so that the name is
// resolved again, unless a master was refused: the name server may have heard of a handover first,
// and would be left without a master until the successor registers.
func (s *session) fail(err error) {
	rejection, ok := errors.AsType[*client.ResponseError](err)
	isRefused := ok && rejection.Code == wire.ResponseNoPermission
	host, _, _ := net.SplitHostPort(s.addr)
	if advertised, _, _ := net.SplitHostPort(s.listed); s.detour > 0 || (isRefused && host == advertised) {
		s.detour = (s.detour + 1) % (len(s.r.opts.OwnHosts) + 1)
	}
	s.r.mu.Lock()
	keep := s.asMaster && isRefused
	s.asMaster = keep
	s.registered = false
	s.next.full = true
	if errors.Is(err, client.ErrMoved) {
		// The connection may have led to the name server of another session. That name server drops
		// the broker's routes now, if their last registration came on this connection.
		s.r.renewLocked()
	}
	s.r.mu.Unlock()
	if s.client != nil && !keep {
		// A registration that has timed out must not arrive after the next one. The name server
		// would tie the broker's routes to the old connection, and remove the routes with it.
		s.client.Abort()
		s.client = nil
	}
	s.fullDue = time.Time{}
	s.version = wire.DataVersion{}
	if !s.failing {
		s.failing = true
		s.r.opts.Logger.Warn("not registered with name server; retrying", "namesrv", s.addr, "err", err)
	}
}

func (s *session) unregister() {
	if s.client == nil {
		return
	}
	defer s.client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), unregisterTimeout)
	defer cancel()
	o := &s.r.opts
	// On failure, closing the connection has the same effect.
	_, _ = s.client.Call(ctx, wire.RequestUnregisterBroker,
		wire.UnregisterBrokerRequestHeader{ClusterName: o.Cluster, BrokerName: o.Broker, BrokerID: s.id, BrokerAddr: s.listed}, nil)
}
