package perf

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestUnstampedBuildHasTheReleaseOfTheChangelog(t *testing.T) {
	changelog, err := os.ReadFile("../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	want := strings.TrimPrefix(string(regexp.MustCompile(`(?m)^## \d+\.\d+\.\d+$`).Find(changelog)), "## ")
	if strings.Contains(string(changelog), "\n## Unreleased\n") {
		want += "+unreleased"
	}
	testutil.Equal(t, "sourceRelease in perf/version.go", Release(Version("")), want)
	testutil.Equal(t, "the release of a stamped build", Release(Version("1.2.3")), "1.2.3")
}
