package broker

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"
)

// Repeated losses of a group are summed into occasional warnings, and the number of warnings is
// bounded.
func TestLossLinesAreBounded(t *testing.T) {
	var lines []string
	now := time.Now()
	exists := func(string) bool { return true }
	l := newLosses(nil, exists, nil, slog.New(slog.NewTextHandler(writerFunc(func(b []byte) { lines = append(lines, string(b)) }), nil)))
	l.now = func() time.Time { return now }
	l.count(map[string]uint64{"g": 5})
	for range 50 {
		now = now.Add(10 * time.Second)
		l.count(map[string]uint64{"g": 1})
	}
	if len(lines) != 1 || !strings.Contains(lines[0], "group=g messages=5") {
		t.Errorf("%q", lines)
	}
	now = now.Add(lossRepeatInterval)
	l.count(map[string]uint64{"g": 1})
	if len(lines) != 2 || !strings.Contains(lines[1], "messages=51 sinceStart=56") {
		t.Errorf("%q", lines)
	}
	many := map[string]uint64{}
	for i := range 50 {
		many[fmt.Sprintf("group%05d", i)] = 1
	}
	l.count(many)
	if len(lines) != 2+lossLinesMax {
		t.Errorf("%d lines", len(lines))
	}
	if series := l.series(); len(series) != 51 {
		t.Errorf("%d series", len(series))
	}
	l.exists = func(group string) bool { return group == "g" }
	if series := l.series(); len(series) != 1 || series[0].Value != 56 || l.sum() != 56+50 {
		t.Errorf("%v", series)
	}
}

type writerFunc func([]byte)

func (f writerFunc) Write(b []byte) (int, error) {
	f(b)
	return len(b), nil
}
