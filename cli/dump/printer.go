package dump

import (
	"bufio"
	"fmt"
	"io"
	"reflect"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/internal/terminal"
	"peregrine/store/inspect"
)

// pageRows is the number of rows that are buffered to compute column widths.
const pageRows = 500

// printer prints tables or JSON lines. In tables, text read from files is escaped for the
// terminal.
type printer struct {
	w    *bufio.Writer
	json bool
	more bool // --count cut the output short
	err  error

	header []any
	page   table.Writer
	rows   int

	wrote, gap bool // there is earlier output; a blank line is pending
}

func newPrinter(w io.Writer, json bool) *printer {
	return &printer{w: bufio.NewWriter(w), json: json}
}

// columns starts a new table.
func (p *printer) columns(names ...any) {
	p.endPage()
	p.header = names
	p.gap = p.wrote
}

// row adds cells to the table or, in JSON mode, prints object. It returns false after a write
// error.
func (p *printer) row(object any, cells ...any) bool {
	if p.json {
		p.object(object)
		return p.err == nil
	}
	if p.page == nil {
		p.page = table.NewWriter()
		p.page.SetStyle(table.StyleLight)
		p.page.Style().Options = table.OptionsNoBorders
		p.page.AppendHeader(table.Row(p.header))
	}
	for i, c := range cells {
		if s, ok := c.(string); ok {
			cells[i] = terminal.Printable(s)
		}
	}
	p.page.AppendRow(table.Row(cells))
	p.rows++
	if p.rows == pageRows {
		p.endPage()
	}
	return p.err == nil
}

func (p *printer) endPage() {
	page := p.page
	p.page = nil
	p.rows = 0
	if page == nil {
		return
	}
	if p.gap {
		p.gap = false
		p.write("\n")
	}
	for l := range strings.SplitSeq(page.Render(), "\n") {
		p.write(strings.TrimRight(l, " ") + "\n")
	}
}

// line ends the current table and prints s.
func (p *printer) line(s string) {
	if p.page != nil {
		p.endPage()
		p.write("\n")
	}
	p.write(s + "\n")
}

func (p *printer) finding(f inspect.Finding) {
	if p.json {
		p.object(f)
	} else {
		p.line(f.String())
	}
}

func (p *printer) object(v any) { p.write(string(marshalLine(v))) }

// fields prints the struct v, one field per line.
func (p *printer) fields(v any) {
	if p.json {
		p.object(v)
		return
	}
	p.endPage()
	value := reflect.ValueOf(v)
	for i := range value.NumField() {
		name, _, _ := strings.Cut(value.Type().Field(i).Tag.Get("json"), ",")
		text := fmt.Sprint(value.Field(i).Interface())
		if strings.HasSuffix(name, "Time") {
			text += " (" + millis(value.Field(i).Int()) + ")"
		}
		for k, part := range strings.Split(strings.TrimSuffix(text, "\n"), "\n") {
			if k > 0 {
				name = ""
			}
			p.write(strings.TrimRight(fmt.Sprintf("%-26s%s", name, terminal.Printable(part)), " ") + "\n")
		}
	}
}

func (p *printer) write(s string) {
	p.wrote = true
	_, p.err = p.w.WriteString(s) // after an error, a bufio.Writer returns that error for every call
}

func (p *printer) flush() error {
	p.endPage()
	p.err = p.w.Flush()
	return p.err
}

// millis formats Unix milliseconds in UTC.
func millis(ms int64) string {
	if ms <= 0 {
		return ""
	}
	return time.UnixMilli(ms).UTC().Format("2006-01-02 15:04:05.000")
}
