package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// durableFigure is a line of the table. field is a key of sample.fields.
type durableFigure struct {
	title, field string
	reference    reference
}

// reference is what a figure of peregrine with SYNC_FLUSH is divided by. An empty field means the
// figure's own field. The zero value gives no ratio.
type reference struct{ title, side, field string }

var (
	toFloor      = reference{title: "the floor", side: floorName}
	toAsyncFlush = reference{title: "ASYNC_FLUSH", side: peregrineAsyncName}
	toLoneBroker = reference{title: "a lone broker", side: loneName}
	toAlone      = reference{title: "alone", side: peregrineSyncName, field: "aloneP50"}
	toControl    = reference{title: "the control", side: peregrineSyncName, field: "controlSlowest"}
)

type durableReport struct {
	conditions string
	sides      []string // those that have a column
	results    []durableResult
}

type durableResult struct {
	*row
	medians map[string]sample // by the name of the side; nil if the row has failed
}

// value returns 0 if the row does not have the side.
func (res durableResult) value(side, field string) float64 {
	m := res.medians[side]
	return *m.fields()[field]
}

func (rep *durableReport) markdown() string {
	heading := slices.Concat([]string{"row"}, rep.sides, []string{"reference", "÷ reference"})
	hasApache := slices.Contains(rep.sides, apacheSyncName)
	if hasApache {
		heading = append(heading, "÷ "+apacheSyncName)
	}
	var lines [][]string
	var notes strings.Builder
	for _, res := range rep.results {
		notes.WriteString(res.notes())
		if res.medians == nil {
			continue
		}
		for _, f := range res.durable.figures {
			cells := res.cells(f, rep.sides)
			if hasApache {
				cells = append(cells, ratioCell(res.value(peregrineSyncName, f.field), res.value(apacheSyncName, f.field)))
			}
			lines = append(lines, cells)
		}
	}
	const legend = "\n- Each ratio divides the figure of " + peregrineSyncName + ".\n"
	return markdownTable(heading, lines) + legend + rep.conditions + notes.String()
}

// cells returns a figure's title, its value on each side, its reference and the ratio to that.
func (res durableResult) cells(f durableFigure, sides []string) []string {
	cells := []string{res.title + ": " + f.title}
	for _, side := range sides {
		cells = append(cells, valueCell(res.value(side, f.field)))
	}
	if f.reference == (reference{}) {
		return append(cells, "", "")
	}
	divisor := res.value(f.reference.side, cmp.Or(f.reference.field, f.field))
	return append(cells, f.reference.title+": "+valueCell(divisor), ratioCell(res.value(peregrineSyncName, f.field), divisor))
}

// notes lists what a reader must know before trusting the row.
func (res durableResult) notes() string {
	if res.medians == nil {
		return fmt.Sprintf("- %s: failed.\n", res.title)
	}
	var notes []string
	for side, m := range res.medians {
		if len(m.problems) > 0 {
			notes = append(notes, fmt.Sprintf("- %s, %s: %.100s.\n", res.title, side, strings.Join(m.problems, "; ")))
		}
		if m.jit >= warmJITShare {
			const format = "- %s, %s: not warm; the JIT compiler took %.0f %% of its CPU time.\n"
			notes = append(notes, fmt.Sprintf(format, res.title, side, 100*m.jit))
		}
	}
	slices.Sort(notes)
	return strings.Join(notes, "")
}

// valueCell has a digit more than figure, because the ratios here are close to 1.
func valueCell(v float64) string {
	switch {
	case v == 0:
		return "–"
	case v < 10:
		return fmt.Sprintf("%.2f", v)
	case v < 100:
		return fmt.Sprintf("%.1f", v)
	}
	return grouped(v)
}

func ratioCell(dividend, divisor float64) string {
	if dividend == 0 || divisor == 0 {
		return "–"
	}
	return fmt.Sprintf("**%.2f**", dividend/divisor)
}

func (m sample) describeDurable(r *row) string {
	var parts []string
	for _, f := range r.durable.figures {
		parts = append(parts, f.title+": "+valueCell(*m.fields()[f.field]))
	}
	if r.durable.isFromStart {
		parts = append(parts, "control: "+valueCell(m.controlSlowest))
		return strings.Join(append([]string{strings.Join(parts, "; ")}, m.spikes...), "\n    ")
	}
	return strings.Join(parts, "; ")
}
