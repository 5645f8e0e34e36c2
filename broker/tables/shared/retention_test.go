package shared

import (
	"testing"

	"peregrine/broker/state/statelog"
)

func TestRemovedNameDeletesNothingUntilItHasJoinedAgain(t *testing.T) {
	s := &Service{position: position{ID: "catalog", Since: 3, Version: 5}}
	s.head.ID = "catalog"
	s.head.Version = 9
	s.hasRead.Store(true)
	if from := s.RetainFrom(); from != 0 {
		t.Errorf("before it has joined, it retains from %d", from)
	}
	s.head.Self.Since = 9
	s.position.Since = 9
	if from := s.RetainFrom(); from != statelog.Nothing {
		t.Errorf("after it has joined, it retains from %d", from)
	}
}
