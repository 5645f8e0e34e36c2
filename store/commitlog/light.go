package commitlog

import (
	"strconv"

	"peregrine/internal/message"
)

// LightOffsetBytes is the space that one offset in INNER_MULTI_QUEUE_OFFSET can take, with the
// separator after it.
const LightOffsetBytes = 20

// LightOffsets makes Append assign a record's offsets in light message queues (LmqDispatch, 5.5.0).
// It serves for one append.
type LightOffsets struct {
	// Next points to the next offset of each queue. Append uses them under the append lock.
	Next []*message.QueueOffset
	// Restart makes the queues begin at 0 again after the record.
	Restart bool

	taken []message.QueueOffset
}

// SetLight gives m the property INNER_MULTI_QUEUE_OFFSET, with space for the offsets that Append
// assigns. m has no PropertiesSuffix, and its Properties end in a separator.
func (m *Message) SetLight(light *LightOffsets) {
	m.Light = light
	light.taken = make([]message.QueueOffset, len(light.Next))
	m.PropertiesSuffix = make([]byte, len(lightName)+len(light.Next)*LightOffsetBytes)
	copy(m.PropertiesSuffix, lightName)
}

const lightName = message.PropertyInnerMultiQueueOffset + "\x01"

// assignLight fills in the offsets, which can only shorten the record. The caller holds mu.
func (m *Message) assignLight() {
	light, text := m.Light, m.PropertiesSuffix[:len(lightName)]
	rest := m.PropertiesSuffix[len(lightName)+len(light.Next)*LightOffsetBytes:]
	for i, next := range light.Next {
		light.taken[i] = *next
		*next++
		if light.Restart {
			*next = 0
		}
		text = append(strconv.AppendInt(text, int64(light.taken[i]), 10), ',')
	}
	text[len(text)-1] = message.PropertySeparator
	m.PropertiesSuffix = append(text, rest...)
	m.bytes = m.Size()
}

// release undoes assignLight, provided that this was done for all later records.
func (light *LightOffsets) release() {
	for i, next := range light.Next {
		*next = light.taken[i]
	}
}
