package statefile

import (
	"log/slog"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
)

// busyLog applies another record whenever a save waits for it.
type busyLog struct{ position message.PhyOffset }

func (l *busyLog) Position() message.PhyOffset { return l.position }

func (l *busyLog) Durable() error {
	l.position += 100
	return nil
}

// A start applies only the records after the stamp, so it would lose one that the content lacks.
func TestStampCoversNoRecordThatCameAfterTheContent(t *testing.T) {
	disk := faultfs.New()
	log := &busyLog{position: 1000}
	load := func() *File {
		f := New(disk, "/table.json", slog.New(slog.DiscardHandler))
		if _, err := f.Load(func([]byte) error { return nil }); err != nil {
			t.Fatal(err)
		}
		return f
	}
	saved := load()
	saved.StampFrom(log)
	saved.Touch()
	err := saved.Save(func() []byte {
		log.position += 10
		return []byte(`{"a":1}`)
	})
	if err != nil {
		t.Fatal(err)
	}

	if got := load().Position(); got != 1000 {
		t.Errorf("the file has the position %d, want 1000", got)
	}
}
