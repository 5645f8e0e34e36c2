package backup

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

const (
	manifestName     = "backup.json"
	manifestCopyName = "backup-copy.json"
	lockName         = "lock"
	partPrefix       = "state-"
	snapshotPrefix   = "snapshot-"
	piecePrefix      = "log-"
	pieceFormat      = piecePrefix + "%020d-%020d-%08x"

	// A backup has all messages and passwords, so only its owner may read it.
	fileMode = 0o600
	dirMode  = 0o700

	// blockBytes is the size of a read or a write of a piece.
	blockBytes = 1 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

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

// IsOfOneBroker reports whether a directory is the part of a backup for one broker name.
func IsOfOneBroker(fsys sysio.FS, dir string) bool {
	return slices.ContainsFunc([]string{manifestName, manifestCopyName}, func(name string) bool {
		_, err := fsys.Stat(filepath.Join(dir, name))
		return err == nil
	})
}

// BrokerNames returns the broker names of which a directory has a backup.
func BrokerNames(fsys sysio.FS, dir string) (names []string, _ error) {
	entries, err := base.ReadDirIfExists(fsys, dir)
	for _, e := range entries {
		if IsOfOneBroker(fsys, filepath.Join(dir, e.Name)) {
			names = append(names, e.Name)
		}
	}
	return names, err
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

// verifyRecords reads the file of a piece, and sets all that follows from its content and its time.
func (d directory) verifyRecords(p *piece) (err error) {
	path := d.file(p.name())
	p.contents, _, err = d.scanLog(path, p.Start, p.Start, p.End, nil)
	if err != nil {
		return err
	}
	info, err := d.fsys.Stat(path)
	p.Modified = info.ModTime.UnixNano()
	return err
}
