package delay

import "peregrine/internal/message"

// Mirror raises the offsets to those in a response body of GET_ALL_DELAY_OFFSET, which counts the
// copies before the log offset from. A slave of Apache RocketMQ needs that for the messages which
// its master skips. The log must be dispatched up to where the master's ended after the response,
// and the service must not be started yet.
func (s *Service) Mirror(body []byte, from message.PhyOffset) error {
	content, _, err := parse(body)
	if err != nil {
		return err
	}
	s.replay.mu.Lock()
	defer s.replay.mu.Unlock()
	for number, offset := range content.OffsetTable {
		if l := s.level(number); offset > l.next {
			l.advance(offset)
			// Have the replay read the log again from this position. It may have met copies there
			// that it could not match while the level's offset was behind.
			s.replay.rewind = min(s.replay.rewind, from)
		}
	}
	return nil
}
