package offsets

// A queue can have become shorter whenever a broker becomes the master; see broker/fetch/stale.go.
// A consumer that stays away until the next restart or failover comes back to a master that has not
// seen that. So each pair saves whether its group has pulled since a master last began.

// MarkAway must be called by a new master, which then saves the table. It leaves out the light
// pairs, whose positions are not checked.
func (t *Table) MarkAway() {
	for _, each := range t.filter(func(p Pair) bool { return !t.isLight(p.Group, p.Topic) }) {
		p := each.offsets
		p.mu.Lock()
		p.wasPresent = !p.interest.isAway
		t.setAway(p, true)
		p.mu.Unlock()
	}
}

// WasAway reports whether a group did not pull a topic from the previous master. That includes a
// group that had no offsets there when this master began, as after the topic was created again.
//
// hot: 0 allocs.
func (t *Table) WasAway(group, topic []byte) bool {
	p := t.find(group, topic)
	if p == nil {
		return true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return !p.wasPresent
}

// NoteReturn records that a consumer of a group has shown a valid position in a topic.
//
// hot: 0 allocs.
func (t *Table) NoteReturn(group, topic []byte) {
	if p := t.find(group, topic); p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		t.setAway(p, false)
	}
}

// setAway requires p.mu.
func (t *Table) setAway(p *pair, isAway bool) {
	if p.interest.isAway != isAway {
		p.interest.isAway = isAway
		t.setActiveAt(p, p.activeAt)
	}
}
