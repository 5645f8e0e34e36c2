package broker

import (
	"encoding/binary"
	"encoding/json"
	"path/filepath"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// Where Apache RocketMQ keeps timer messages and POP checkpoints (TimerMessageStore,
// PopReviveService).
const (
	timerTopic        = "rmq_sys_wheel_timer"
	reviveTopicPrefix = "rmq_sys_REVIVE_LOG_"
	reviveGroup       = "CID_RMQ_SYS_REVIVE_GROUP"
)

// warnUnsupported reports the pending work in a directory of Apache RocketMQ that this broker will
// not do.
func (b *Broker) warnUnsupported() {
	_, pops := b.pendingTimers()
	for q := range b.store.Queues {
		if strings.HasPrefix(q.Topic(), reviveTopicPrefix) {
			next := q.Min()
			if last, ok := b.offsets.Query([]byte(reviveGroup), []byte(q.Topic()), q.ID()); ok {
				next = max(next, last+1) // this group commits the last offset that it processed
			}
			pops += max(0, int64(q.Max()-next))
		}
	}
	const hint = "run Apache RocketMQ on this directory before retention deletes them"
	if pops > 0 {
		b.logger.Warn("unacknowledged POP messages will not be redelivered: POP is not supported", "reviveRecords", pops, "hint", hint)
	}
}

// pendingTimers estimates the timers of clients and of POP from Apache's counters. Without those,
// every timer message in the log counts.
func (b *Broker) pendingTimers() (timers, pops int64) {
	q := b.store.LookupQueue([]byte(timerTopic), 0)
	if q == nil || q.Min() == q.Max() {
		return 0, 0
	}
	var metrics struct {
		TimingCount map[string]struct{ Count int64 }
	}
	loaded := sysio.ReadFileWithBackup(b.fs, filepath.Join(b.configDir(), "timermetrics"),
		func(text []byte) error { return json.Unmarshal(text, &metrics) })
	check, err := sysio.ReadFile(b.fs, filepath.Join(b.configDir(), "timercheck"))
	if loaded.Source == sysio.SourceNone || err != nil || len(check) < 24 {
		return int64(q.Max() - q.Min()), 0
	}
	counted := message.QueueOffset(binary.BigEndian.Uint64(check[16:])) // TimerCheckpoint.lastTimerQueueOffset
	timers = max(0, int64(q.Max()-max(counted, q.Min())))
	for topic, m := range metrics.TimingCount {
		if strings.HasPrefix(topic, reviveTopicPrefix) {
			pops += max(0, m.Count)
		} else {
			timers += max(0, m.Count)
		}
	}
	return timers, pops
}
