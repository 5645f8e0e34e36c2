package main

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"os"
	"sync"
)

// fields holds an event's data, apart from its scenario and kind.
type fields map[string]any

// report prints events to stdout as JSON lines. interop/README.md lists them.
type report struct{ scenario string }

// lineWriter keeps the lines of concurrent scenarios from interleaving.
type lineWriter struct {
	mu sync.Mutex
}

func (w *lineWriter) write(line []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	os.Stdout.Write(append(line, '\n'))
}

func (s *session) event(name string, f fields) {
	line := fields{"s": s.report.scenario, "e": name}
	for k, v := range f {
		line[k] = v
	}
	encoded, err := json.Marshal(line)
	if err != nil {
		panic("BUG: an event that JSON cannot hold: " + err.Error())
	}
	s.out.write(encoded)
}

func digest(body []byte) string {
	sum := sha256.Sum256(body)
	return hex.EncodeToString(sum[:])
}
