package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestLogDirs(t *testing.T) {
	c, _, err := load("storePathCommitLog=/b/, /a,/c,/b,\nreadOnlyCommitLogStorePaths=/c,/d\n")
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "directories", fmt.Sprint(c.WritableLogDirs(), c.LogDirs()), "[/a /b] [/a /b /c /d]")
}

func TestDLedgerGroupRunsInControllerMode(t *testing.T) {
	const one = "enableDLegerCommitLog=true\ndLegerGroup=g\ndLegerSelfId=n0\ndLegerPeers=n0-h:1;"
	const three = one + "n1-h:2;n2-h:3\n"
	describe := func(text string) string {
		c, report, err := load(text)
		if err != nil {
			return err.Error()
		}
		addr, _ := c.ControllerAddrToListen()
		return fmt.Sprint(c.EnableControllerMode, c.SyncStateSetMin(), c.Controllers(), " ", addr, report.Lines())
	}
	for _, c := range [][2]string{
		{one, "false 1 [] ["},
		{three, "true 2 [h:1 h:2 h:3] 0.0.0.0:1"},
		{three, "cannot be mixed with Apache's DLedger members"},
		{one + "n1-h:2;n2-h:3;n3-h:4;n4-h:5", "true 3 ["},
		{three + "minInSyncReplicas=1", "true 1 ["},
		{three + "dLegerSelfId=n9", "one of the ids in dLegerPeers"},
		{three + "enableControllerMode=false", "remove one of the two keys"},
		{one + "n1", "expected entries like"},
	} {
		if got := describe(c[0]); !strings.Contains(got, c[1]) {
			t.Errorf("%q gives %s, want %s", c[0], got, c[1])
		}
	}
}
