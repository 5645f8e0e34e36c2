package snapshot

import (
	"io"
	"maps"

	"peregrine/internal/message"
)

// Successive backups mostly have the same large files, such as those of timers and of moved
// messages. Split gives each large file a stream of its own, a part, whose bytes depend only on
// that file. So the backups can share the part.

// copyTo returns a visitor that passes files and queues on to the writer that *w is at the time.
func copyTo(p Purpose, w **Writer) visitor {
	return visitor{purpose: p,
		file:  func(e Entry) error { return (*w).frame(kindFile, []byte(e.Path), 0, e.Size) },
		data:  func(offset int64, content []byte) error { return (*w).frame(kindData, content, 0, offset) },
		queue: func(q Queue) error { return (*w).Queue(q) },
	}
}

func (s *Writer) endAs(m *Manifest) error {
	for topic, at := range m.Tombstones {
		_ = s.Tombstone(topic, at)
	}
	return s.End(m.Confirmed, m.End)
}

// Tombstones has, for each deleted topic, the log offset at which it was deleted.
type Tombstones = map[string]message.PhyOffset

// Parts takes the parts of Split, one after the other.
type Parts interface {
	io.Writer
	EndPart() error
}

// Split copies a stream to w, except for its files of at least bytesMin, which go to parts.
func Split(r io.Reader, p Purpose, w io.Writer, bytesMin int64, parts Parts) (*Manifest, error) {
	var main, current *Writer
	endPart := func() error {
		if current == main {
			return nil
		}
		if err := current.End(0, 0); err != nil {
			return err
		}
		return parts.EndPart()
	}
	v := copyTo(p, &current)
	addFile := v.file
	v.header = func(h Header) error {
		main = NewWriter(w, h)
		current = main
		return nil
	}
	v.queue = func(q Queue) error { return main.Queue(q) }
	v.file = func(e Entry) error {
		if err := endPart(); err != nil {
			return err
		}
		current = main
		if e.Size >= bytesMin {
			current = NewWriter(parts, Header{})
		}
		return addFile(e)
	}
	m, err := decode(r, v)
	if err == nil {
		err = endPart()
	}
	if err != nil {
		return nil, err
	}
	return m, main.endAs(m)
}

// Join writes the stream that Split has divided. eachPart calls add for each part. later has the
// tombstones of the topics that were deleted after the snapshot, whose queues are left out.
func Join(w io.Writer, p Purpose, main io.Reader, eachPart func(add func(io.Reader) error) error, later Tombstones) error {
	var out *Writer
	v := copyTo(p, &out)
	v.queue = func(q Queue) error {
		if _, isDeleted := later[q.Topic]; isDeleted {
			return nil
		}
		return out.Queue(q)
	}
	v.header = func(h Header) error {
		out = NewWriter(w, h)
		return nil
	}
	m, err := decode(main, v)
	if err != nil {
		return err
	}
	err = eachPart(func(part io.Reader) error {
		_, err := decode(part, copyTo(p, &out))
		return err
	})
	if err != nil {
		return err
	}
	maps.Copy(m.Tombstones, later)
	return out.endAs(m)
}

// ReadFile returns the content of a small file of a stream, or nil if the stream lacks the file.
func ReadFile(r io.Reader, p Purpose, path string) (content []byte, _ error) {
	isWanted := false
	_, err := decode(r, visitor{purpose: p,
		file: func(e Entry) error {
			isWanted = e.Path == path
			return nil
		},
		data: func(_ int64, chunk []byte) error {
			if isWanted {
				content = append(content, chunk...)
			}
			return nil
		},
	})
	return content, err
}
