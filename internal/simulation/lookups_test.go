package simulation

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"peregrine/wire"
)

// auditLookups looks up a few messages of a queue by key, by id and by time. list and read are what
// a pull has just returned, and the other ways to read must agree with that.
func (s *simulation) auditLookups(t *topic, queue int, list []record, read map[*sent]record, pick int) (complaint string) {
	candidates := slices.DeleteFunc(slices.Clone(t.messages), func(m *sent) bool { return m.queue != queue || m.inBatch })
	for i := range min(lookups, len(candidates)) {
		m := candidates[(pick+i*len(candidates)/lookups)%len(candidates)]
		r, served := read[m]
		complaint = cmp.Or(s.lookUpKey(m, served), s.lookUpPosition(m, served), complaint)
		if served {
			complaint = cmp.Or(s.lookUpTime(t, queue, list, r.stored), complaint)
		}
	}
	return complaint
}

// isFoundByPosition reports whether the broker must find m where the log has it, or had it.
func (s *simulation) isFoundByPosition(m *sent) bool {
	outOfLog := s.outOfLog(m)
	if outOfLog && (m.topic.kind == compaction || s.tierFails) {
		return false
	}
	return m.isPlaced() && m.whyGone(s.conditions(), outOfLog) == nil && !s.mayBeSuperseded(m) && time.Since(s.started) > 0
}

// mustBeFound reports whether the lookups must find a message that a pull has returned. They find
// the messages that retention has moved too.
func (s *simulation) mustBeFound(m *sent) bool {
	return s.isFoundByPosition(m) || s.keptInQueueFor(m) != ""
}

func (s *simulation) queryKey(m *sent) []record {
	h := &wire.QueryMessageRequestHeader{Topic: m.topic.name, Key: m.id, MaxNum: 32, EndTimestamp: math.MaxInt64, UniqueKeyQuery: new(true)}
	r := s.call(wire.RequestQueryMessage, h, nil)
	// docs/reference/tiering.md: "If the remark says that it ended at a limit, give a time range."
	if r.code != noResponse && bytes.Contains(r.Remark, []byte("ended at a limit")) {
		h.BeginTimestamp = int64(m.stored)
		h.EndTimestamp = int64(m.stored)
		r = s.call(wire.RequestQueryMessage, h, nil)
	}
	if !r.ok() {
		return nil
	}
	return s.records(r.Body)
}

// view returns m if the broker serves it at its position.
func (s *simulation) view(m *sent) []record {
	r := s.call(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Topic: &m.topic.name, Offset: m.position}, nil)
	if !r.ok() {
		return nil
	}
	return slices.DeleteFunc(s.records(r.Body), func(r record) bool { return r.id != m.id || r.topic != m.topic.name })
}

func (s *simulation) lookUpKey(m *sent, served bool) (complaint string) {
	found := s.queryKey(m)
	s.tickIfLater()
	for _, r := range found {
		s.identify(m.topic, r, "a query by key")
	}
	switch {
	case len(found) > 0 && !served && m.isPlaced() && m.topic.kind != compaction:
		return fmt.Sprintf("a query by key returns %v, which a pull does not", m)
	case len(found) > 0 || !served: // the query has missed nothing
	case m.at.After(s.indexed) && s.mustBeFound(m) && !s.conditions().mayReject:
		return s.unlessTierFails("a query by key does not find %v, which a pull returns", m)
	}
	return ""
}

func (s *simulation) lookUpPosition(m *sent, served bool) (complaint string) {
	if !m.isPlaced() {
		return ""
	}
	found := len(s.view(m)) > 0
	s.tickIfLater()
	// Retention may have moved the record for a light queue alone, whose consumers name it by its
	// id.
	mayBeMovedForLight := (len(m.light) > 0 || m.lite != "") && s.outOfLog(m)
	switch {
	case found && !served && m.topic.kind != compaction && !mayBeMovedForLight:
		return fmt.Sprintf("a query by id returns %v, which a pull does not", m)
	case !found && served && s.mustBeFound(m):
		return s.unlessTierFails("a query by id does not find %v", m)
	}
	return ""
}

// lookUpTime expects a pull at the offset that is found to begin with the first message that was
// stored at or after a time. That is defined only while store times are sorted.
func (s *simulation) lookUpTime(t *topic, queue int, list []record, stored wall) (complaint string) {
	if s.stepped {
		return ""
	}
	r := s.call(wire.RequestSearchOffsetByTimestamp,
		&wire.SearchOffsetRequestHeader{Topic: t.name, QueueID: int32(queue), Timestamp: int64(stored)}, nil)
	if !r.ok() {
		return s.unlessTierFails("a search by time in %s/%d gets code %d", t.name, queue, r.code)
	}
	offset := header[wire.OffsetResponseHeader](s, r.Command).Offset
	want := slices.IndexFunc(list, func(r record) bool { return r.stored >= stored })
	if got := slices.IndexFunc(list, func(r record) bool { return r.offset >= offset }); got != want {
		return fmt.Sprintf("a search for the time of %v finds offset %d", t.byID[list[want].id], offset)
	}
	return ""
}

// auditDeleted looks up a message of a deleted topic.
func (s *simulation) auditDeleted(st step) (complaint string) {
	m := pick(st, s.messages, func(m *sent) bool { return m.topic.deleted() && !m.topic.unsettled && m.isPlaced() })
	if m != nil && len(s.queryKey(m))+len(s.view(m)) > 0 {
		s.fail("deleted message", "a query by key or id returns %v of a deleted topic", m)
	}
	return ""
}
