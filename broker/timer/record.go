package timer

import (
	"bytes"
	"encoding/base64"
	"math"
	"strconv"
	"strings"

	"peregrine/broker/migrate/apachetimer"
	"peregrine/internal/message"
)

var (
	timerTopic    = []byte(message.TimerTopic)
	nameOut       = []byte(message.PropertyTimerOutMs)
	nameEnqueue   = []byte(message.PropertyTimerEnqueueMs)
	nameDequeue   = []byte(message.PropertyTimerDequeueMs)
	delayNames    = [...][]byte{[]byte(message.PropertyTimerDelaySec), []byte(message.PropertyTimerDelayMs)}
	nameRollTimes = []byte(message.PropertyTimerRollTimes)
)

// GrowthBytes is the most that delivery adds to the properties of a timer record. Its numbers are
// shorter than 20 digits, which leaves room for servedMark.
const GrowthBytes = len(message.PropertyTimerEnqueueMs+message.PropertyTimerDequeueMs+message.PropertyTimerRollTimes) + 3*(20+2)

// TIMER_OUT_MS is the start of the slot at whose end a timer is due. Apache RocketMQ has slots of
// 100, 200, 500 or 1000 ms; ours last 1 ms. We never write a multiple of apacheSlotMin, so the
// value itself tells which broker chose it.
const (
	apacheSlotMin = 100
	apacheSlotMax = apachetimer.SlotMax
)

// slotOf returns TIMER_OUT_MS for a delivery time. dueOf(slotOf(due)) is due or due+1, never less;
// the package comment has examples.
func slotOf(due message.Millis) message.Millis {
	// dueOf would take a multiple of apacheSlotMin for a slot of Apache RocketMQ, and add a second.
	// The next slot costs only a millisecond, and the previous one would be early.
	if (due-1)%apacheSlotMin == 0 {
		return due
	}
	return due - 1
}

// dueOf returns the delivery time for TIMER_OUT_MS: the end of its slot.
func dueOf(slot message.Millis) message.Millis {
	// The producer asked Apache RocketMQ for some time within the slot, whose length the record
	// does not tell. Only the end of the longest possible slot is certain not to be early.
	if slot%apacheSlotMin == 0 {
		return slot + apacheSlotMax
	}
	return slot + 1
}

// timeMax is the largest time or delay that is taken from a property. It is small enough that a
// delay in seconds can be converted to ms and added to the present without an overflow.
const timeMax = math.MaxInt64 / 4000

// parseTime parses a number like Java's Long.parseLong and clamps it to ±timeMax.
//
// hot: 0 allocs on success.
func parseTime(text []byte) (_ message.Millis, ok bool) {
	n, err := strconv.ParseInt(string(text), 10, 64)
	return message.Millis(min(max(n, -timeMax), timeMax)), err == nil
}

// timeProperties are the properties with which a send asks for a time, in Apache RocketMQ's order
// of precedence. The last one comes from the clients of Alibaba Cloud, and Apache ignores it.
var timeProperties = [...]struct {
	name string
	unit message.Millis // of a delay; 0 for a point in time
}{
	{message.PropertyTimerDelaySec, 1000}, {message.PropertyTimerDelayMs, 1},
	{message.PropertyTimerDeliverMs, 0}, {message.PropertyStartDeliverTime, 0},
}

// Requested returns the delivery time that the properties of a send ask for
// (HookUtils.transformTimerMessage), or 0. It passes over a point in time that is not after now,
// and over what is left from an earlier delivery. ok is false if the deciding property is not a
// number.
//
// hot: 0 allocs on success.
func Requested(properties []byte, now message.Millis) (due message.Millis, ok bool) {
	slot, _ := message.GetProperty(properties, message.PropertyTimerOutMs)
	stored, _ := message.GetProperty(properties, message.PropertyTimerEnqueueMs)
	for _, p := range timeProperties {
		text, found := message.GetProperty(properties, p.name)
		if !found || isServed(text, p.unit, slot, stored) {
			continue
		}
		n, ok := parseTime(text)
		if p.unit > 0 {
			return now + n*p.unit, ok
		}
		if !ok || n > now {
			return n, ok
		}
	}
	return 0, true
}

// isServed reports whether a value of one of the timeProperties is left from an earlier delivery,
// given that delivery's TIMER_OUT_MS and TIMER_ENQUEUE_MS. A consumer that sends a received message
// again sends all its properties, whether it only passes the message on or has set a new time.
//
// hot: 0 allocs, unless a value is not a number.
func isServed(value []byte, unit message.Millis, slotText, storedText []byte) bool {
	if slotText == nil {
		return false
	}
	n, _ := parseTime(value)
	slot, _ := parseTime(slotText)
	if unit == 0 {
		return n <= dueOf(slot)
	}
	// Apache RocketMQ does not mark the delays that it has served.
	return storedText == nil || slot%apacheSlotMin == 0 || bytes.HasPrefix(value, servedMark)
}

// servedMark begins a delay in a delivered message. The number stays the same for every client's
// parser, but no client writes a delay this way. Without the mark, a consumer that asks for the
// same delay again would look like a consumer that only passes the message on.
var servedMark = []byte("+")

// markServed marks the delays in p. Their new values are appended to dst, which is returned.
//
// hot: 0 allocs when dst has capacity.
func markServed(p *message.PropertyMap, dst []byte) []byte {
	for _, name := range delayNames {
		// A delay that is not positive means "now" whether or not it is served.
		if value := p.Get(string(name)); len(value) > 0 && '0' <= value[0] && value[0] <= '9' {
			at := len(dst)
			dst = append(append(dst, servedMark...), value...)
			p.Set(name, dst[at:len(dst):len(dst)])
		}
	}
	return dst
}

// Divert readdresses r to the timer topic and returns the time for its Handle. p holds r's
// properties and is modified. The new properties are appended to dst, which is returned; r aliases
// dst, and p aliases r's old topic.
//
// hot: 0 allocs when dst has capacity.
func Divert(r *message.Record, due message.Millis, p *message.PropertyMap, dst []byte) (_ []byte, handleTime message.Millis) {
	// Remove what an earlier delivery has left. Beside the new TIMER_OUT_MS, an old delay would
	// look like a new request when a consumer passes the message on.
	slot, stored := p.Get(message.PropertyTimerOutMs), p.Get(message.PropertyTimerEnqueueMs)
	for _, property := range timeProperties {
		if isServed(p.Get(property.name), property.unit, slot, stored) {
			p.Delete(property.name)
		}
	}
	p.Delete(message.PropertyDelay)
	return divert(r, slotOf(due), p, dst), slotOf(due) + 1
}

func divert(r *message.Record, slot message.Millis, p *message.PropertyMap, dst []byte) []byte {
	// TIMER_ROLL_TIMES becomes the rank in the entry's key, and a higher rank cancels a timer with
	// the same time, UNIQ_KEY and topic. So a producer that set the property could cancel another
	// producer's timer.
	p.Delete(message.PropertyTimerRollTimes)
	dst = p.SetNumber(nameOut, int64(slot), dst)
	dst = p.SetDestination(r.Topic, r.QueueID, dst)
	r.Topic = timerTopic
	r.QueueID = 0
	return setProperties(r, p, dst)
}

// setProperties appends p to dst and makes that the properties of r.
func setProperties(r *message.Record, p *message.PropertyMap, dst []byte) []byte {
	at := len(dst)
	dst = p.AppendTo(dst)
	r.Properties = dst[at:len(dst):len(dst)]
	r.PropertiesSuffix = nil
	return dst
}

// Handle is a decoded recall handle (RecallMessageHandle.HandleV1). Clients decode it too.
type Handle struct {
	Topic, Broker, UniqKey string
	Time                   message.Millis // TIMER_OUT_MS + 1
}

// AppendHandle appends a recall handle to dst. handle aliases the result.
//
// hot: 0 allocs when dst has capacity.
func AppendHandle(dst, topic []byte, broker string, time message.Millis, uniqKey []byte) (_, handle []byte) {
	start := len(dst)
	dst = append(append(dst, "v1 "...), topic...)
	dst = append(append(dst, ' '), broker...)
	dst = strconv.AppendInt(append(dst, ' '), int64(time), 10)
	dst = append(append(dst, ' '), uniqKey...)
	end := len(dst)
	dst = base64.URLEncoding.AppendEncode(dst, dst[start:end])
	return dst, dst[end:len(dst):len(dst)]
}

// HandleOf returns the recall handle of the timer record v.
func HandleOf(v *message.View, broker string) string {
	var p message.PropertyMap
	p.Parse(v.Properties)
	slot, _ := parseTime(p.Get(message.PropertyTimerOutMs))
	_, handle := AppendHandle(nil, p.Get(message.PropertyRealTopic), broker, slot+1, p.Get(message.PropertyUniqKey))
	return string(handle)
}

// ParseHandle decodes a recall handle, with or without padding.
func ParseHandle(text string) (h Handle, ok bool) {
	if len(text) > handleBytesMax {
		return h, false
	}
	plain, err := base64.RawURLEncoding.DecodeString(strings.TrimRight(text, "="))
	parts := strings.SplitN(string(plain), " ", 5)
	hasAllParts := err == nil && len(parts) == 5
	if !hasAllParts || parts[0] != "v1" || parts[4] == "" {
		return h, false
	}
	h = Handle{Topic: parts[1], Broker: parts[2], UniqKey: parts[4]}
	h.Time, ok = parseTime([]byte(parts[3]))
	// A separator in the key would add properties to the recall record.
	return h, ok && !strings.ContainsAny(h.UniqKey, "\x01\x02")
}

// Recall returns the record that cancels the timer of h (RecallMessageProcessor.buildMessage). The
// caller sets its hosts.
func (h Handle) Recall(now message.Millis) message.Record {
	r := message.Record{Topic: []byte(h.Topic), Body: []byte("0"), BornTimestamp: now}
	r.BodyCRC = message.BodyCRC(r.Body)
	var p message.PropertyMap
	p.Set([]byte(message.PropertyTimerDelUniqKey), []byte(h.UniqKey))
	p.Set([]byte(message.PropertyUniqKey), []byte(h.UniqKey))
	p.Set([]byte(message.PropertyTags), []byte(recallTag))
	p.SetNumber([]byte(message.PropertyTimerDeliverMs), int64(h.Time), nil)

	// The recall gets exactly the slot of its timer, so that the two sort next to each other.
	divert(&r, h.Time-1, &p, nil)
	return r
}
