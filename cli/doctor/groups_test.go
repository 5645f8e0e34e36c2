package doctor

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestGroupsThatWouldHoldTheLogAreNamed(t *testing.T) {
	home := t.TempDir()
	root := testutil.Unpack(t, "../../store/testdata/clean-5.5.0.tar.gz", home)
	queues, err := filepath.Glob(root + "/consumequeue/*/0")
	testutil.Must(t, err)
	var offsets []string
	for _, queue := range queues {
		for group, offset := range map[string]int{"behind": 0, "deleted": 0, "TOOLS_CONSUMER": 0, "done": 1_000_000} {
			offsets = append(offsets, fmt.Sprintf(`"%s@%s":{0:%d}`, filepath.Base(filepath.Dir(queue)), group, offset))
		}
	}
	write := func(name, text string) {
		testutil.Must(t, os.WriteFile(filepath.Join(root, "config", name), []byte(text), 0o644))
	}
	testutil.Must(t, os.MkdirAll(root+"/config", 0o755))
	write("consumerOffset.json", `{"offsetTable":{`+strings.Join(offsets, ",")+`}}`)
	write("subscriptionGroup.json", `{"subscriptionGroupTable":{"behind":{},"done":{},"TOOLS_CONSUMER":{}}}`)

	settings := "--store " + root + " mappedFileSizeCommitLog=65536 mappedFileSizeConsumeQueue=4000 maxHashSlotNum=200 maxIndexNum=1000 " +
		"maxMessageSize=1000"
	got := run(t, settings)
	expect(t, got, "groups warn the backlog of group behind would be kept")
	testutil.Equal(t, "groups that are named", strings.Count(got, "would be kept"), 1)
	got = run(t, settings+" cleanFileForciblyEnable=true")
	testutil.Equal(t, "groups that are named with the rules of Apache", strings.Count(got, "would be kept"), 0)
}
