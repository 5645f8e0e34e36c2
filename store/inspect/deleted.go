package inspect

import (
	"fmt"
	"hash/crc32"
	"path/filepath"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// deletion is a line of peregrine.deleted. The topic's records before the offset were stored no
// later than the time, unless that is 0.
type deletion struct {
	before message.PhyOffset
	time   message.Millis
}

// readDeletions uses the first intact copy of the file. Without one, no topic counts as deleted.
func (d *Directory) readDeletions() {
	for _, name := range []string{"peregrine.deleted", "peregrine.deleted.bak"} {
		data, err := sysio.ReadFile(d.opts.FS, filepath.Join(d.Root, name))
		first, lines, _ := strings.Cut(string(data), "\n")
		if err != nil || first != fmt.Sprintf("crc32c %08x", crc32.Checksum([]byte(lines), crc32.MakeTable(crc32.Castagnoli))) {
			continue
		}
		d.deletions = map[string]deletion{}
		for line := range strings.Lines(lines) {
			var at deletion
			place, topic, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
			if n, _ := fmt.Sscanf(place, "%d,%d", &at.before, &at.time); n > 0 {
				d.deletions[topic] = at
			}
		}
		return
	}
}

// deleted reports whether a record's topic was deleted after it. A later store time means that the
// log was truncated and written again since.
func (d *Directory) deleted(v *message.View) bool {
	covers := func(name string) bool {
		at := d.deletions[name]
		return v.PhyOffset < at.before && (at.time == 0 || v.StoreTimestamp <= at.time)
	}
	// A takeover leaves "^topic" where the topic's queues begin, and "*" for all topics without a
	// line "*topic".
	topic := string(v.Topic)
	return covers(topic) || covers("^"+topic) || (covers("*") && d.deletions["*"+topic].before < d.deletions["*"].before)
}
