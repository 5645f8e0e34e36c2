package dispatch

import "peregrine/internal/message"

// DelayLevels is the immutable table of messageDelayLevel: the delay of level n, in milliseconds,
// is at index n-1.
type DelayLevels []int64

// unknownLevelDelay is the delay that Apache RocketMQ uses for a level outside the table.
const unknownLevelDelay message.Millis = 1000

// Max returns the highest level. Higher levels are clamped to it.
func (l DelayLevels) Max() int32 { return int32(len(l)) }

// DueTime returns the delivery time of a message (ScheduleMessageService.computeDeliverTimestamp).
func (l DelayLevels) DueTime(level int32, stored message.Millis) message.Millis {
	if level < 1 || level > l.Max() {
		return stored + unknownLevelDelay
	}
	return stored + message.Millis(l[level-1])
}

// TagsCode returns the tags code of a record of the schedule topic: its delivery time, or the tag
// hash if it has no delay level (CommitLog.checkMessageAndReturnSize).
//
// hot: 0 allocs.
func (l DelayLevels) TagsCode(v *message.View) message.TagsCode {
	if value, found := message.GetProperty(v.Properties, message.PropertyDelay); found {
		if level, ok := message.ParseInt32(value); ok && level > 0 {
			return message.TagsCode(l.DueTime(min(level, l.Max()), v.StoreTimestamp))
		}
	}
	return v.TagsCode()
}
