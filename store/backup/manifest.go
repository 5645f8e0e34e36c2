package backup

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// formatVersion 1 has one generation; see firstFormat.
const formatVersion = 2

// manifest describes the backup of one broker name.
type manifest struct {
	Format int    `json:"format"`
	Broker string `json:"broker"`
	// Lineage tells this store from another store with the same broker name; see statelog.Log.
	Lineage  string    `json:"lineage"`
	Branches []*branch `json:"branches"` // oldest first
	// Verified is the file after which the next run continues to verify old files.
	Verified string `json:"verified,omitempty"`
	// Damaged are the files that have failed that, and that no broker could replace.
	Damaged []string `json:"damaged,omitempty"`
}

// branch is a contiguous log with its generations. A run begins a new branch if the broker's log
// does not continue the newest branch, because it has lost its end or has been deleted up to there.
type branch struct {
	SegmentBytes int64        `json:"segmentBytes"`
	Log          []piece      `json:"log"`         // oldest first
	Generations  []Generation `json:"generations"` // oldest first
}

// Generation is what one run has saved.
type Generation struct {
	// IsBase means that the snapshot is a base snapshot, which the broker had kept; see addBase.
	// Time is then of the broker's clock, End can be within a piece, and a run's generation
	// follows.
	IsBase  bool   `json:"isBase,omitempty"`
	History string `json:"history,omitempty"` // of the tables; see statelog.Log
	// Time is when the snapshot began. The generation has all that the replica had then.
	Time time.Time `json:"time"`
	// First and End bound its log, and Newest is the highest store time in the piece before End.
	First    int64          `json:"first"`
	End      int64          `json:"end"`
	Newest   message.Millis `json:"newest"`
	HasTier  bool           `json:"hasTier"` // older messages may be only in the tier
	Snapshot string         `json:"snapshot"`
	Parts    []string       `json:"parts,omitempty"` // of the snapshot; see snapshot.Split
	// Settings are the broker's values of the keys of SettingsOf.
	Settings map[string]string `json:"settings,omitempty"`
}

// LogBytes returns the length of the log.
func (g Generation) LogBytes() int64 { return g.End - g.First }

// Moment returns the first whole second after everything in the generation. Users see that time, so
// that they get the generation if they ask for the time.
func (g Generation) Moment() time.Time {
	millis := max(g.Time.UnixMilli(), int64(g.Newest))
	return time.Unix(millis/1000+1, 0)
}

// piece is a file with a part of the log. It begins and ends between two records.
type piece struct {
	Start int64  `json:"start"`
	End   int64  `json:"end"`
	CRC   uint32 `json:"crc"` // CRC-32C of the file
	// Modified is the time of the file, in nanoseconds. It is set when the piece is verified.
	Modified int64 `json:"modified"`
	contents
}

// contents is what scanLog finds in a piece.
type contents struct {
	Last    int64          `json:"last"`             // the offset of the last record
	Newest  message.Millis `json:"newest,omitempty"` // the highest store time
	Corrupt []corruptRange `json:"corrupt,omitempty"`
}

type corruptRange struct {
	Start  int64  `json:"start"`
	End    int64  `json:"end"`
	Reason string `json:"reason"`
	// IsRecord means that the range has a valid length, so that recovery can pass it by itself.
	IsRecord bool `json:"isRecord,omitempty"`
}

func (c corruptRange) String() string {
	return fmt.Sprintf("the %d bytes at offset %d of the log are corrupt (%s)", c.End-c.Start, c.Start, c.Reason)
}

func (p piece) name() string { return fmt.Sprintf(pieceFormat, p.Start, p.End, p.CRC) }

func (b *branch) newest() Generation { return b.Generations[len(b.Generations)-1] }

// between returns the pieces that have bytes from start up to end.
func (b *branch) between(start, end int64) []piece {
	from, _ := slices.BinarySearchFunc(b.Log, start, func(p piece, at int64) int { return int(min(max(p.End-1-at, -1), 1)) })
	to, _ := slices.BinarySearchFunc(b.Log, end, func(p piece, at int64) int { return int(min(max(p.Start-at, -1), 1)) })
	return b.Log[from:max(from, to)]
}

// newest returns nil if there is no branch.
func (m *manifest) newest() *branch {
	if len(m.Branches) == 0 {
		return nil
	}
	return m.Branches[len(m.Branches)-1]
}

// add appends a generation with its log, and reports whether that continues the newest branch.
func (m *manifest) add(g Generation, log []piece, segmentBytes int64) (continues bool) {
	b := m.newest()
	if b != nil && b.SegmentBytes == segmentBytes && b.newest().First <= g.First {
		shared := b.between(g.First, b.newest().End)
		isSame := func(a, b piece) bool { return a.Start == b.Start && a.End == b.End && a.CRC == b.CRC }
		isPrefix := len(shared) <= len(log) && slices.EqualFunc(shared, log[:len(shared)], isSame)
		wasEmpty := b.newest().End == 0 && g.First == 0
		if isPrefix && (len(shared) > 0 || wasEmpty) {
			b.Log = append(b.Log[:len(b.Log)-len(shared)], log...)
			b.Generations = append(b.Generations, g)
			return true
		}
	}
	m.Branches = append(m.Branches, &branch{SegmentBytes: segmentBytes, Log: log, Generations: []Generation{g}})
	return false
}

// expire removes the generations that are not needed to restore any moment since a time, and
// reports whether there were any. A generation is so kept until the generation after it is that
// old. After a long time without a run, two quick runs therefore do not replace the old backup.
func (m *manifest) expire(since time.Time) (hasChanged bool) {
	const generationsMin = 2
	var times []time.Time
	for _, b := range m.Branches {
		for _, g := range b.Generations {
			// A base does not count, or it could take the place of the last run before a loss.
			if !g.IsBase {
				times = append(times, g.Time)
			}
		}
	}
	for len(times) > 0 {
		b := m.Branches[0]
		switch isBase := b.Generations[0].IsBase; {
		case isBase && times[0].Before(since):
		case !isBase && len(times) > generationsMin && times[1].Before(since):
			times = times[1:]
		default:
			return hasChanged
		}
		hasChanged = true
		b.Generations = b.Generations[1:]
		if len(b.Generations) == 0 {
			m.Branches = m.Branches[1:]
			continue
		}
		b.Log = b.between(b.Generations[0].First, b.newest().End)
	}
	return hasChanged
}

// files returns the files that the manifest lists, with their pieces if they are part of the log.
// Branches can share a piece.
func (m *manifest) files() map[string][]*piece {
	files := map[string][]*piece{}
	for _, b := range m.Branches {
		for i := range b.Log {
			name := b.Log[i].name()
			files[name] = append(files[name], &b.Log[i])
		}
		for _, g := range b.Generations {
			files[g.Snapshot] = nil
			for _, part := range g.Parts {
				files[part] = nil
			}
		}
	}
	return files
}

// firstFormat has the members that only format 1 has.
type firstFormat struct {
	Generation
	SegmentBytes int64   `json:"segmentBytes"`
	Log          []piece `json:"log"`
}

func decodeManifest(text []byte) (*manifest, error) {
	var file struct {
		manifest
		firstFormat
	}
	if err := json.Unmarshal(text, &file); err != nil || file.Format != 1 {
		return &file.manifest, err
	}
	if n := len(file.Log); n > 0 {
		file.First = file.Log[0].Start
		file.End = file.Log[n-1].End
	}
	file.Format = formatVersion
	file.Branches = []*branch{{file.SegmentBytes, file.Log, []Generation{file.Generation}}}
	return &file.manifest, nil
}

// readManifest returns an error that matches fs.ErrNotExist if no run has been completed. It uses
// the copy if the manifest itself is damaged or missing.
func (d directory) readManifest() (*manifest, error) {
	m, err := d.readManifestFile(manifestName)
	if errors.Is(err, errDamaged) || errors.Is(err, fs.ErrNotExist) {
		if copied, copyErr := d.readManifestFile(manifestCopyName); copyErr == nil {
			return copied, nil
		}
	}
	return m, err
}

func (d directory) readManifestFile(name string) (*manifest, error) {
	text, err := sysio.ReadFile(d.fsys, d.file(name))
	if err != nil {
		return nil, err
	}
	m, err := decodeManifest(text)
	switch {
	case m.Format > formatVersion:
		return nil, fmt.Errorf("the backup in %s has format %d, but this peregrine reads up to format %d; use a newer release",
			d.path, m.Format, formatVersion)
	case err != nil:
		return nil, damaged(d.file(name), err)
	case m.Format != formatVersion || len(m.Branches) == 0 || slices.ContainsFunc(m.Branches, (*branch).isInvalid):
		return nil, damaged(d.file(name), "it does not describe snapshots and a contiguous log")
	}
	return m, nil
}

func (b *branch) isInvalid() bool {
	if b == nil || b.SegmentBytes <= 0 || len(b.Generations) == 0 || b.newest().IsBase {
		return true
	}
	first := b.Generations[0].First
	end := first
	for _, p := range b.Log {
		if p.Start != end || p.Last < p.Start || p.Last >= p.End || (p.End-1)/b.SegmentBytes != p.Start/b.SegmentBytes {
			return true
		}
		end = p.End
	}
	isNoName := func(name string) bool { return filepath.Base(name) != name }
	return first < 0 || end != b.newest().End || slices.ContainsFunc(b.Generations, func(g Generation) bool {
		isInLog := first <= g.First && g.First <= g.End && g.End <= end && g.First%b.SegmentBytes == 0
		return !isInLog || isNoName(g.Snapshot) || slices.ContainsFunc(g.Parts, isNoName)
	})
}

// writeManifest makes m the backup. The files that m lists must be synced.
func (d directory) writeManifest(m *manifest) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	// The names of the new files must be durable before the manifest that lists them.
	if err := d.fsys.SyncDir(d.path); err != nil {
		return err
	}
	for _, name := range []string{manifestName, manifestCopyName} {
		if err := sysio.ReplaceWith(d.fsys, d.file(name), fileMode, append(text, '\n')); err != nil {
			return err
		}
	}
	return nil
}
