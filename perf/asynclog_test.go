package perf

import (
	"bytes"
	"encoding/json"
	"errors"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"
)

func TestEachJSONLineIsAReadableObject(t *testing.T) {
	var sink bytes.Buffer
	log := NewJSONLog(&sink, slog.LevelInfo)
	log.Warn("first", "took", time.Second, "topic", []byte("T"), "err", errors.New("bad"), "remote", netip.MustParseAddrPort("10.0.0.1:2"),
		"count", 3)
	log.Info("long", "text", strings.Repeat("\x00\xff\"", logLineMax))
	log.Close()

	lines := strings.Split(strings.TrimSuffix(sink.String(), "\n"), "\n")
	const want = `"level":"WARN","msg":"first","took":"1s","topic":"T","err":"bad","remote":"10.0.0.1:2","count":3}`
	if len(lines) != 2 || !strings.HasSuffix(lines[0], want) || !strings.Contains(lines[1], `\"msg\":\"long\"`) {
		t.Fatalf("the log is %.500s", sink.String())
	}
	for _, line := range lines {
		if !json.Valid([]byte(line)) || len(line) > logLineMax {
			t.Errorf("a line of %d bytes: %.200s", len(line), line)
		}
	}
}
