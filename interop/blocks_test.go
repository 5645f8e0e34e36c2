package interop

import (
	"fmt"
	"strings"
	"testing"
)

func TestBlocksOfAPageAreParsed(t *testing.T) {
	page := strings.ReplaceAll(`1. A step:

   '''sh
   # on mq0, mq1 and mq2
   if true; then
     date
   fi
   '''

   '''text
   today
   '''

'''properties
# /etc/peregrine/broker.conf on mq1
a=b
'''

This is no output:

'''text
tomorrow
'''
`, "'", "`")
	got := fmt.Sprintf("%q", parsePage("p", page))
	want := `[{"p:3" "sh" "# on mq0, mq1 and mq2\nif true; then\n  date\nfi\n" ["mq0" "mq1" "mq2"] "" "today\n"} ` +
		`{"p:14" "properties" "a=b\n" ["mq1"] "/etc/peregrine/broker.conf" ""} {"p:21" "text" "tomorrow\n" [] "" ""}]`
	if got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestShownOutputIsCompared(t *testing.T) {
	b := Block{Output: "mq1:10911  master  2.5 MiB\n...\nid 0A00000712670000 after 6m10s ... done\n"}
	for out, matches := range map[string]bool{
		"mq1:10911 master 17 B\nother\nid 7F00000100002A9F after 350ms, at last done": true,
		"mq2:10911 master 17 B\nid 7F00000100002A9F after 1s and done":                false,
		"mq1:10911 slave 17 B\nid 7F00000100002A9F after 1s and done":                 false,
		"id 7F00000100002A9F after 1s and done\nmq1:10911 master 17 B":                false,
	} {
		if err := b.CheckOutput(out); (err == nil) != matches {
			t.Errorf("%q: %v", out, err)
		}
	}
}
