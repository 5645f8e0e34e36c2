package backup

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

const (
	manifestName   = "backup.json"
	lockName       = "lock"
	snapshotPrefix = "snapshot-"
	piecePrefix    = "log-"
	pieceFormat    = piecePrefix + "%020d-%020d-%08x"
	formatVersion  = 1

	// A backup has all messages and passwords, so only its owner may read it.
	fileMode = 0o600
	dirMode  = 0o700

	// blockBytes is the size of a read or a write of a piece.
	blockBytes = 1 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Manifest describes the backup of one broker name.
type Manifest struct {
	Format int    `json:"format"`
	Broker string `json:"broker"`
	// Lineage tells this store from another store with the same broker name; see statelog.Log.
	Lineage string `json:"lineage"`
	// Time is when the snapshot began. The backup has all that the replica had then.
	Time         time.Time `json:"time"`
	HasTier      bool      `json:"hasTier"` // older messages may be only in the tier
	SegmentBytes int64     `json:"segmentBytes"`
	Snapshot     string    `json:"snapshot"`
	Log          []piece   `json:"log"` // contiguous, oldest first
}

// piece is a file with a part of the log. It begins and ends between two records.
type piece struct {
	Start int64  `json:"start"`
	End   int64  `json:"end"`
	CRC   uint32 `json:"crc"` // CRC-32C of the file
	// Last is the offset of the last record, and Modified is the time of the file, in nanoseconds.
	// Both are set when the piece is verified.
	Last     int64 `json:"last"`
	Modified int64 `json:"modified"`
}

func (p piece) name() string { return fmt.Sprintf(pieceFormat, p.Start, p.End, p.CRC) }

// LogBytes returns the length of the log.
func (m *Manifest) LogBytes() int64 {
	if len(m.Log) == 0 {
		return 0
	}
	return m.Log[len(m.Log)-1].End - m.Log[0].Start
}

func lineageOf(history string) string {
	lineage, _, _ := strings.Cut(history, "-")
	return lineage
}

// errDamaged is matched by the error for a file that is not as the backup has written it.
var errDamaged = errors.New("the backup is damaged")

func damaged(path string, problem any) error {
	return fmt.Errorf("%w: %s: %v", errDamaged, path, problem)
}

// directory has the backup of one broker name.
type directory struct {
	fsys sysio.FS
	path string
}

func (d directory) file(name string) string { return filepath.Join(d.path, name) }

// BrokerNames returns the broker names of which a directory has a backup.
func BrokerNames(fsys sysio.FS, dir string) (names []string, _ error) {
	entries, err := base.ReadDirIfExists(fsys, dir)
	for _, e := range entries {
		if _, err := fsys.Stat(filepath.Join(dir, e.Name, manifestName)); err == nil {
			names = append(names, e.Name)
		}
	}
	return names, err
}

// readManifest returns an error that matches fs.ErrNotExist if no run has been completed.
func (d directory) readManifest() (*Manifest, error) {
	text, err := sysio.ReadFile(d.fsys, d.file(manifestName))
	if err != nil {
		return nil, err
	}
	m := new(Manifest)
	if err := json.Unmarshal(text, m); err != nil {
		return nil, damaged(d.file(manifestName), err)
	}
	if m.Format > formatVersion {
		return nil, fmt.Errorf("the backup in %s has format %d, but this peregrine reads up to format %d; use a newer release",
			d.path, m.Format, formatVersion)
	}
	if !m.isValid() {
		return nil, damaged(d.file(manifestName), "it does not describe a snapshot and a contiguous log")
	}
	return m, nil
}

func (m *Manifest) isValid() bool {
	if m.Format != formatVersion || m.SegmentBytes <= 0 || filepath.Base(m.Snapshot) != m.Snapshot {
		return false
	}
	for i, p := range m.Log {
		follows := (i == 0 && p.Start >= 0 && p.Start%m.SegmentBytes == 0) || (i > 0 && p.Start == m.Log[i-1].End)
		if !follows || p.Last < p.Start || p.Last > p.End-message.BlankBytes || (p.End-1)/m.SegmentBytes != p.Start/m.SegmentBytes {
			return false
		}
	}
	return true
}

// read passes the content of a file to use.
func (d directory) read(name string, use func(io.Reader) error) error {
	err := base.WithFile(d.fsys, d.file(name), os.O_RDONLY, func(file sysio.File) error {
		return use(io.NewSectionReader(file, 0, math.MaxInt64))
	})
	if errors.Is(err, fs.ErrNotExist) {
		return damaged(d.file(name), "the file is missing")
	}
	return err
}

// copyPiece writes a piece to w, and fails if it does not match its length and CRC.
func (d directory) copyPiece(w io.Writer, p piece) error {
	return d.read(p.name(), func(r io.Reader) error {
		sum := crc32.New(castagnoli)
		n, err := io.CopyBuffer(io.MultiWriter(w, sum), io.LimitReader(r, p.End-p.Start), make([]byte, blockBytes))
		if err == nil && (n != p.End-p.Start || sum.Sum32() != p.CRC) {
			return damaged(d.file(p.name()), "the content does not match its checksum")
		}
		return err
	})
}

// verifyRecords reads the file of a piece and checks each record, as recovery would. It sets Last
// and Modified. problem is not empty if a record is not valid.
func (d directory) verifyRecords(p *piece) (problem string, _ error) {
	segment := &format.Segment{Start: message.PhyOffset(p.Start), End: message.PhyOffset(p.End), Path: d.file(p.name())}
	s := format.Scanner{FS: d.fsys, Locate: format.Segments{segment}.At, BlockBytes: blockBytes / 4, CheckCRC: true}
	defer s.Close()
	for at := segment.Start; at < segment.End; at = s.At + message.PhyOffset(s.View.Size) {
		status, err := s.Read(at)
		if err != nil {
			return "", err
		}
		if status != format.RecordValid && status != format.RecordBlank {
			return fmt.Sprintf("the record at offset %d is corrupt (%s)", s.At, s.Reason), nil
		}
		if status == format.RecordValid || at == segment.Start {
			p.Last = int64(s.At)
		}
	}
	info, err := d.fsys.Stat(segment.Path)
	p.Modified = info.ModTime.UnixNano()
	return "", err
}
