// Package output prints the results of commands as tables or as JSON, one object per line. Both
// forms are safe for a terminal, whatever a server or a producer has put into the text.
package output

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/template"
	"time"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	pretty "github.com/jedib0t/go-pretty/v6/text"

	"peregrine/internal/terminal"
)

const (
	// pageBytes is how much of a table is buffered to compute column widths.
	pageBytes = 256 << 10
	// columnWidthMax keeps one long cell from widening all rows.
	columnWidthMax = 64
	// cellBytesMax is how much of a cell is shown. JSON is not truncated.
	cellBytesMax = 64 << 10
)

// Printable escapes control characters, invalid UTF-8 and bidirectional overrides.
func Printable(s string) string { return terminal.Printable(s) }

// Printer buffers output until Flush, which reports the first write error. It is not safe for
// concurrent use.
type Printer struct {
	w    *bufio.Writer
	json bool

	template *template.Template // if set, it replaces the encoding as JSON
	err      error              // the first failure of the template

	header    []string // of the current table, until its first row
	rows      [][]string
	rowsBytes int
	widths    []int
	wrote     bool
}

// New returns a Printer of tables or, if asJSON is set, of JSON.
func New(w io.Writer, asJSON bool) *Printer { return &Printer{w: bufio.NewWriter(w), json: asJSON} }

// To returns a new Printer with the format of p.
func (p *Printer) To(w io.Writer) *Printer {
	return &Printer{w: bufio.NewWriter(w), json: p.json, template: p.template}
}

// Table starts a table, after a blank line if there is earlier output. A table without rows prints
// nothing.
func (p *Printer) Table(columns ...string) {
	p.writeRows()
	p.header = append([]string{}, columns...)
	p.widths = nil
}

// Row prints cells as a row of the table, or object as JSON unless it is nil. An empty cell is
// shown as a dash.
func (p *Printer) Row(object any, cells ...any) {
	if p.json {
		p.Object(object)
		return
	}
	if p.header != nil {
		if p.wrote {
			p.w.WriteByte('\n')
		}
		if len(p.header) > 0 {
			p.rows = append(p.rows, p.header)
		}
		p.header = nil
	}
	row := make([]string, len(cells))
	for i, cell := range cells {
		row[i] = Printable(truncate(fmt.Sprint(cell)))
		if row[i] == "" {
			row[i] = "-"
		}
		p.rowsBytes += len(row[i])
	}
	p.rows = append(p.rows, row)
	if p.rowsBytes > pageBytes {
		p.writeRows()
	}
}

func truncate(cell string) string {
	if len(cell) <= cellBytesMax {
		return cell
	}
	end := cellBytesMax
	for end > cellBytesMax-utf8.UTFMax && !utf8.RuneStart(cell[end]) {
		end--
	}
	return fmt.Sprintf("%s… (%d bytes; see --json)", cell[:end], len(cell))
}

// Line prints a line of text. It has no counterpart in JSON.
func (p *Printer) Line(format string, args ...any) {
	if !p.json {
		p.Raw([]byte(Printable(fmt.Sprintf(format, args...))))
	}
}

// Raw prints b and a newline without escaping.
func (p *Printer) Raw(b []byte) {
	p.writeRows()
	p.w.Write(b)
	p.w.WriteByte('\n')
	p.wrote = true
}

// Object prints v as one line of JSON. It has no counterpart in tables.
func (p *Printer) Object(v any) {
	if !p.json || v == nil {
		return
	}
	if p.template != nil {
		p.execute(v)
		return
	}
	var text strings.Builder
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		panic("BUG: " + err.Error())
	}
	for _, r := range text.String() {
		if r < unicode.MaxASCII || unicode.IsPrint(r) {
			p.w.WriteRune(r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) { // JSON allows C1 controls; terminals obey them
			fmt.Fprintf(p.w, `\u%04x`, unit)
		}
	}
}

// Flush writes everything printed so far. The current table may continue; its columns only widen.
func (p *Printer) Flush() error {
	p.writeRows()
	return cmp.Or(p.w.Flush(), p.err)
}

func (p *Printer) writeRows() {
	for _, row := range p.rows {
		for i, cell := range row {
			if i == len(p.widths) {
				p.widths = append(p.widths, 0)
			}
			p.widths[i] = max(p.widths[i], min(pretty.StringWidth(cell), columnWidthMax))
		}
	}
	for _, row := range p.rows {
		for i, cell := range row {
			if p.w.WriteString(cell); i < len(row)-1 {
				p.w.WriteString(strings.Repeat(" ", 2+max(p.widths[i]-pretty.StringWidth(cell), 0)))
			}
		}
		p.w.WriteByte('\n')
		p.wrote = true
	}
	p.rows = nil
	p.rowsBytes = 0
}

// TimeLayout is the format of Time.
const TimeLayout = "2006-01-02T15:04:05.000"

// Time formats Unix milliseconds in local time. It returns "" for an unknown time, 0 or less.
func Time(ms int64) string {
	if ms <= 0 {
		return ""
	}
	return time.UnixMilli(ms).Format(TimeLayout)
}

// Optional returns the text of a value that may be absent.
func Optional[T any](value *T, absent string) string {
	if value == nil {
		return absent
	}
	return fmt.Sprint(*value)
}
