// Package format defines the on-disk formats of a RocketMQ store directory.
package format

import "peregrine/internal/message"

// IsDelayed reports whether v is a delayed message, whose unit holds its delivery time in place of a tag hash
// (CommitLog.checkMessageAndReturnSize).
func IsDelayed(v *message.View) bool {
	if string(v.Topic) != message.ScheduleTopic || v.IsFiller() {
		return false
	}
	value, _ := message.GetProperty(v.Properties, message.PropertyDelay)
	level, ok := message.ParseInt32(value)
	return ok && level > 0
}
