package main

import (
	"strings"
	"testing"
)

func TestRaceReportIsShownEvenIfItsTestPasses(t *testing.T) {
	const events = `{"Action":"output","Package":"p","Test":"TestA","Output":"WARNING: DATA RACE\n"}
{"Action":"output","Package":"p","Test":"TestA","Output":"Write at 0x10\n"}
{"Action":"pass","Package":"p","Test":"TestA"}
{"Action":"output","Package":"p","Test":"TestB","Output":"chatter\n"}
{"Action":"pass","Package":"p","Test":"TestB"}
`
	var out strings.Builder
	err := report(&out, strings.NewReader(events))
	if err != nil || !strings.HasPrefix(out.String(), "WARNING: DATA RACE\nWrite at 0x10\n\nSlowest") {
		t.Errorf("the report has ended with %v, and printed:\n%s", err, &out)
	}
}
