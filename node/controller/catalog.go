package controller

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"peregrine/internal/catalog"
	"peregrine/wire"
)

// applyToCatalog applies a committed change to the catalog, the definitions of topics and other
// tables that the brokers of a cluster share. The caller holds mu.
func (s *state) applyToCatalog(change *catalog.Change) *wire.Error {
	if change == nil || change.Check() != nil {
		return reject(wire.ResponseSystemError, "invalid change of the catalog in the Raft log")
	}
	g := s.groups[change.Broker]
	if g == nil {
		return notRegistered(change.Broker)
	}
	used := 0
	for _, other := range s.catalogs {
		used += other.Bytes()
	}
	c := cmp.Or(s.catalogs[g.Cluster], catalog.New(change.ID, change.Broker))
	switch err := c.Apply(change, used); {
	case errors.Is(err, catalog.ErrConflict):
		return reject(wire.ResponseSystemBusy, "%v", err)
	case err != nil:
		return reject(wire.ResponseSystemError, "%v", err)
	}
	if s.catalogs == nil {
		s.catalogs = map[string]*catalog.Catalog{}
	}
	s.catalogs[g.Cluster] = c
	s.wakeReaders()
	return nil
}

// leaveCatalog takes a broker name out of the members of its cluster's catalog. It is called when
// the last replica of the broker name has been removed or, with servesOn, when the broker name has
// elected a master of Apache RocketMQ. The caller holds mu.
func (s *state) leaveCatalog(cluster, name string, servesOn bool) {
	c := s.catalogs[cluster]
	if c == nil {
		return
	}
	c.Leave(name)
	if servesOn {
		c.NoteOutside(name)
	}
	if len(c.Members) == 0 {
		delete(s.catalogs, cluster)
	}
	s.wakeReaders()
}

// wakeReaders wakes the queries that wait for a change of a catalog; see awaitNews. The caller
// holds mu.
func (s *state) wakeReaders() {
	if s.catalogChanged != nil {
		close(s.catalogChanged)
		s.catalogChanged = nil
	}
}

// catalogOf returns the catalog of the cluster to which a broker name belongs, or an empty catalog
// if there is none. The caller holds mu.
func (s *state) catalogOf(name string) *catalog.Catalog {
	if g := s.groups[name]; g != nil && s.catalogs[g.Cluster] != nil {
		return s.catalogs[g.Cluster]
	}
	return new(catalog.Catalog)
}

// awaitNews returns nil if the catalog has something that the reader has not seen yet. Otherwise it
// returns a channel that is closed at the next change of any catalog, after which the caller must
// ask again.
func (s *state) awaitNews(q catalog.Query) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.catalogOf(q.Broker); c.ID != q.ID || c.Changed > q.After {
		return nil
	}
	if s.catalogChanged == nil {
		s.catalogChanged = make(chan struct{})
	}
	return s.catalogChanged
}

func (s *state) readCatalog(q catalog.Query) catalog.Page {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.catalogOf(q.Broker)
	page := c.Read(q)
	own := or(s.groups[q.Broker], group{})
	for name, g := range s.groups {
		_, isMember := c.Members[name]
		if isMember || g.Cluster != own.Cluster {
			continue
		}
		if g.MasterEpoch > 0 {
			page.Others = append(page.Others, name)
		} else {
			page.Unelected = append(page.Unelected, name)
		}
	}
	slices.Sort(page.Unelected)
	slices.Sort(page.Others)
	return page
}

func (s *state) itemOf(broker string, key catalog.Key) catalog.Item {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.catalogOf(broker).Get(key)
}

// readCatalog serves CONTROLLER_READ_CATALOG.
func (c *Controller) readCatalog(body []byte) wire.Reply {
	var q catalog.Query
	if err := json.Unmarshal(body, &q); err != nil {
		return invalid(err)
	}
	if err := checkName(q.Broker); err != nil {
		return invalid(err)
	}
	var page catalog.Page
	if q.Wait {
		c.holdQuery(q)
		page = c.state.readCatalog(q)
	}
	// A waiting query is normally answered without a barrier. But a new leader may not have applied
	// its whole Raft log yet, and then seems to have another catalog, or an older version, than the
	// reader. That answer would make the reader discard its copy and read everything again, so wait
	// for the log first.
	if !q.Wait || page.ID != q.ID || page.Version < q.After {
		if err := c.barrier(); err != nil {
			return err.Reply()
		}
		page = c.state.readCatalog(q)
	}
	if c.state.get(q.Broker) == nil {
		return notRegistered(q.Broker).Reply()
	}
	for _, m := range c.members() {
		if m.Addr != "" {
			page.Controllers = append(page.Controllers, c.addrOf(m))
		}
	}
	encoded, _ := json.Marshal(page)
	return wire.Reply{Body: encoded}
}

func (c *Controller) holdQuery(q catalog.Query) {
	timeout := time.After(catalogHold)
	for changed := c.state.awaitNews(q); changed != nil; changed = c.state.awaitNews(q) {
		select {
		case <-changed:
		case <-timeout:
			return
		case <-c.tasks.Context().Done():
			return
		}
	}
}

// changeCatalog serves CONTROLLER_CHANGE_CATALOG.
func (c *Controller) changeCatalog(body []byte) wire.Reply {
	var change catalog.Change
	if err := json.Unmarshal(body, &change); err != nil {
		return invalid(err)
	}
	if err := cmp.Or(checkName(change.Broker), change.Check()); err != nil {
		return invalid(err)
	}
	if err := cmp.Or(c.checkJoin(&change), c.checkHolders(&change)); err != nil {
		return err.Reply()
	}
	if r := c.submit(&command{Op: opCatalog, Catalog: &change}); r.err != nil {
		return r.err.Reply()
	}
	if change.Join {
		c.logger.Info("broker joined the catalog", "broker", change.Broker)
	}
	return wire.Reply{}
}

// checkJoin keeps a broker name out of the catalog while it is halfway through a migration. It may
// join only if all its living replicas follow the catalog.
func (c *Controller) checkJoin(change *catalog.Change) *wire.Error {
	// A replica of Apache RocketMQ would ignore the catalog once it is the master.
	for id, beat := range c.liveness.view(change.Broker, c.state.get(change.Broker)).beats {
		if change.Join && !beat.followsCatalog {
			return reject(wire.ResponseServiceNotAvailable,
				"replica %d of %s does not follow the catalog of shared definitions; replace it by peregrine", id, change.Broker)
		}
	}
	return nil
}

// checkHolders refuses some writes to a topic while another broker name that has the topic (a
// holder) has no living master. A tool does not see that holder in the routes. For example, topic T
// is on broker-a and broker-b, and broker-b is down:
//
//   - mqadmin deletes T on broker-a and reports success, but T would return with broker-b.
//   - An administrator creates T on broker-c, and takes it for a new topic. Other attributes would
//     change T on broker-b too. If T is ordered, new messages on broker-c would overtake the
//     messages that wait on broker-b.
func (c *Controller) checkHolders(change *catalog.Change) *wire.Error {
	for _, w := range change.Writes {
		item := c.state.itemOf(change.Broker, w.Key)
		creates := w.Op == catalog.Put && !slices.Contains(item.Holders, change.Broker)
		var remedy string
		switch {
		case w.Op == catalog.Release:
			remedy = `use "peregrine topic delete"`
		case creates && !bytes.Equal(item.Value, w.Value):
			remedy = "leave out the attributes"
		case creates && w.Ordered:
			remedy = "retire it; putting the topic on a further broker now would break the topic's order"
		default:
			continue
		}
		for _, name := range item.Holders {
			g := c.state.get(name)
			if name != change.Broker && g != nil && c.liveness.view(name, g).dead(g.Master) {
				return reject(wire.ResponseSystemError, "topic %s is also on %s, which has no master; start that broker, or %s",
					w.Key.Name(), name, remedy)
			}
		}
	}
	return nil
}
