package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"peregrine/internal/sysio"
)

// A run verifies the next files in turn, until it has read 1/verifyShare of the backup but at least
// verifyBytesMin, or verifyFilesMax files. Reading everything in each run would take hours.
const (
	verifyShare    = 16
	verifyBytesMin = 64 << 20
	verifyFilesMax = 32
)

// verifyFile checks a piece, or else a snapshot or one of its parts.
func (d directory) verifyFile(name string, pieces []*piece) error {
	if len(pieces) == 0 {
		_, err := d.verifySnapshot(name)
		return err
	}
	return d.copyPiece(io.Discard, *pieces[0])
}

// verifyOld finds damage while the broker may still have the data. It reads the files whose turn it
// is, and those that are missing or were touched. It updates s.previous.
func (s *saver) verifyOld(present map[string]sysio.Info) error {
	m, files := s.previous, s.listed
	var total int64
	for name := range files {
		total += present[name].Size
	}
	names := slices.Sorted(maps.Keys(files))
	next, _ := slices.BinarySearch(names, m.Verified+"\x00")
	bytesLeft, filesLeft := max(total/verifyShare, verifyBytesMin), verifyFilesMax
	for _, name := range slices.Concat(names[next:], names[:next]) {
		info, isPresent := present[name]
		pieces := files[name]
		isTouched := len(pieces) > 0 && (pieces[0].Modified != info.ModTime.UnixNano() || info.Size != pieces[0].End-pieces[0].Start)
		if bytesLeft > 0 && filesLeft > 0 {
			m.Verified = name
			bytesLeft -= info.Size
			filesLeft--
		} else if isPresent && !isTouched && !slices.Contains(m.Damaged, name) {
			continue
		}
		if err := s.dir.verifyFile(name, pieces); errors.Is(err, errDamaged) {
			s.damaged[name] = err
		} else if err != nil {
			return err
		}
		for _, p := range pieces {
			p.Modified = info.ModTime.UnixNano()
		}
	}
	return nil
}

// Listed is a generation as List shows it.
type Listed struct {
	Generation
	// Since is the first of the moments up to Moment that can all be restored.
	Since time.Time
	// Problems are the damaged files and the corrupt records that the generation needs.
	Problems []string
}

// List returns the generations of the backup in the directory of a broker name, oldest first. It
// knows only the damage that earlier runs have found.
func List(fsys sysio.FS, dir string) ([]Listed, error) {
	d := directory{fsys, dir}
	m, err := d.readManifest()
	if err != nil {
		return nil, err
	}
	problems := map[string]error{}
	for _, name := range m.Damaged {
		problems[name] = damaged(d.file(name), "it has failed its check")
	}
	return m.list(problems), nil
}

// Verify is List, but reads every file. progress gets the numbers of files.
func Verify(ctx context.Context, fsys sysio.FS, dir string, progress func(done, total int64)) ([]Listed, error) {
	d := directory{fsys, dir}
	m, err := d.readManifest()
	if err != nil {
		return nil, err
	}
	files, problems := m.files(), map[string]error{}
	for i, name := range slices.Sorted(maps.Keys(files)) {
		progress(int64(i), int64(len(files)))
		if err := d.verifyFile(name, files[name]); errors.Is(err, errDamaged) {
			problems[name] = err
		} else if err = errors.Join(err, ctx.Err()); err != nil {
			return nil, err
		}
	}
	// A run may have removed the files of expired generations meanwhile.
	if now, err := d.readManifest(); err == nil {
		m = now
	}
	return m.list(problems), nil
}

func (m *manifest) list(problems map[string]error) (list []Listed) {
	for _, b := range m.Branches {
		since := b.Generations[0].Moment()
		var names []string
		for _, g := range b.Generations {
			names = slices.Concat(names, []string{g.Snapshot}, g.Parts)
			if g.IsBase {
				continue // it is listed as a part of the run after it
			}
			l := Listed{Generation: g, Since: since}
			for _, p := range b.between(g.First, g.End) {
				names = append(names, p.name())
				for _, c := range p.Corrupt {
					l.Problems = append(l.Problems, c.String()+", as they were on the broker")
				}
			}
			for _, name := range names {
				if err := problems[name]; err != nil {
					l.Problems = append(l.Problems, err.Error())
				}
			}
			list = append(list, l)
			since, names = g.Moment(), nil
		}
	}
	return list
}

func formatTime(t time.Time) string { return t.Local().Format(time.DateTime) }

// ranges says which moments the backup covers.
func (m *manifest) ranges() (text string) {
	for i, b := range m.Branches {
		if i > 0 {
			text += ", and "
		}
		text += formatTime(b.Generations[0].Moment())
		if len(b.Generations) > 1 {
			text += fmt.Sprint(" to ", formatTime(b.newest().Moment()))
		}
	}
	return text
}
