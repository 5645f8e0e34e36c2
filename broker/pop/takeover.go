package pop

import "peregrine/internal/message"

func (s *Service) importedNow() importMarks { return s.imported }

func (s *Service) takeOver(message.Millis) (bool, error) { return false, nil }

func (s *Service) closeReviveQueues() {}
