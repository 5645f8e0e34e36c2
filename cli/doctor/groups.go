package doctor

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"peregrine/broker/progress"
	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/offsets"
	"peregrine/internal/diagnosis"
	"peregrine/internal/sysio"
	"peregrine/store"
)

// checkHolds names the groups whose backlogs would be kept after a takeover. Apache RocketMQ and
// release 0.6.0 do not record when a group was last active, so every group with an offset counts as
// active from the next start, even a group that was abandoned long ago.
func (d *doctor) checkHolds(survey store.Survey) {
	const check = "groups"
	dir, name := filepath.Join(d.cfg.StorePathRootDir, "config"), "consumerOffset.json"
	if d.cfg.EnableLmq {
		name = "lmqConsumerOffset.json"
	}
	text, err := sysio.ReadFile(d.fs, filepath.Join(dir, name))
	if bytes.Contains(text, []byte(`"peregrineActivity"`)) || d.cfg.DeletesOwedMessages() {
		return // the groups have their times, or hold nothing
	}
	committed := offsets.Snapshot{}
	var groups struct{ SubscriptionGroupTable map[string]any }
	if err == nil {
		_, err = committed.Add(text)
	}
	if err == nil {
		text, err = sysio.ReadFile(d.fs, filepath.Join(dir, "subscriptionGroup.json"))
	}
	if err == nil {
		_, err = statefile.Decode(text, &groups)
	}
	if err != nil || d.cfg.KVQueues() {
		d.add(check, ok, `the groups with a backlog cannot be told from these files; "peregrine health" names them after the start`, "")
		return
	}

	held := map[string]int64{}
	for key, offset := range committed {
		if offset >= 0 && groups.SubscriptionGroupTable[key.Group] != nil && progress.IsOwedWhileAway(key.Group) {
			held[key.Group] = max(held[key.Group], survey.BytesHeldBy(key.Topic, key.QueueID, offset))
		}
	}
	maps.DeleteFunc(held, func(_ string, n int64) bool { return n == 0 })
	largestFirst := func(a, b string) int { return cmp.Or(cmp.Compare(held[b], held[a]), cmp.Compare(a, b)) }
	for _, group := range slices.SortedFunc(maps.Keys(held), largestFirst) {
		size := diagnosis.Bytes(held[group])
		d.add(check, warn, fmt.Sprintf("the backlog of group %s would be kept for 7 days; it lies within %s of log files", group, size),
			`none needed if it will consume; otherwise remove it with "peregrine group delete", so that its backlog does not fill the disk`)
	}
}
