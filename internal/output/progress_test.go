package output

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestProgressWithoutATerminalBeginsAfterAFewSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var text strings.Builder
		p := NewProgress(&text, "copying")
		for done := range int64(11) {
			p.Show(done<<20, 10<<20)
			time.Sleep(time.Second)
		}
		if want := "copying:  50%  5 of 10 MiB  1 MiB/s  5s left\ncopying: 100%  10 of 10 MiB\n"; text.String() != want {
			t.Errorf("printed %q, want %q", &text, want)
		}
	})
}
