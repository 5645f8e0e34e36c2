package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"
)

// publishedSides are the sides that the documents show.
var publishedSides = []string{apacheName, peregrineName}

// archive is a directory with the latest series of each row and side.
type archive string

// series holds the runs of one row on one side, and their conditions as the tables state them.
type series struct {
	Began   time.Time // equal for the sides whose runs were interleaved
	Runs    string    // their number and length
	Machine string
	Store   string `json:",omitempty"`
	Apache  string `json:",omitempty"`
	Samples []sample
}

type savedSample struct {
	Figures  map[string]*float64
	Problems []string `json:",omitempty"`
}

func (m sample) MarshalJSON() ([]byte, error) {
	figures := m.fields()
	maps.DeleteFunc(figures, func(_ string, value *float64) bool { return *value == 0 })
	return json.Marshal(savedSample{figures, m.problems})
}

func (m *sample) UnmarshalJSON(text []byte) error {
	var saved savedSample
	err := json.Unmarshal(text, &saved)
	for name, field := range m.fields() {
		if value := saved.Figures[name]; value != nil {
			*field = *value
		}
	}
	m.problems = saved.Problems
	return err
}

func (a archive) file(r *row, side string) string {
	return filepath.Join(string(a), r.name+"."+side+".json")
}

func (a archive) save(r *row, side string, runs series) error {
	text, err := json.MarshalIndent(runs, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(a.file(r, side), text, 0o644)
}

func (a archive) load(r *row, side string) (runs series, err error) {
	text, err := os.ReadFile(a.file(r, side))
	if err == nil {
		err = json.Unmarshal(text, &runs)
	}
	if err != nil {
		return runs, fmt.Errorf("the samples of %s: %w; measure them with --only %s", side, err, r.name)
	}
	return runs, nil
}

// missingRows returns those of rows that cannot be published yet.
func (a archive) missingRows(rows []*row) (missing []*row) {
	for _, r := range rows {
		isMissing := func(side string) bool {
			_, err := a.load(r, side)
			return err != nil
		}
		if slices.ContainsFunc(publishedSides, isMissing) {
			missing = append(missing, r)
		}
	}
	return missing
}
