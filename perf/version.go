package perf

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
)

// sourceRelease is the newest release in CHANGELOG.md, with a suffix if unreleased changes precede
// it. A test compares the two.
const sourceRelease = "0.7.0+unreleased"

// Version describes the build, for example `peregrine 0.1.0 (1a2b3c4d5e6f, go1.27, linux/amd64)`.
// stamped is the version set at link time, and may be empty.
func Version(stamped string) string {
	release, revision := cmp.Or(stamped, sourceRelease), ""
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" && len(s.Value) >= 12 {
				revision = s.Value[:12] + ", "
			}
		}
	}
	return fmt.Sprintf("peregrine %s (%s%s, %s/%s)", release, revision, runtime.Version(), runtime.GOOS, runtime.GOARCH)
}

// Release returns the release in a result of Version, such as 0.1.0.
func Release(version string) string {
	release, _, _ := strings.Cut(strings.TrimPrefix(version, "peregrine "), " (")
	return release
}
