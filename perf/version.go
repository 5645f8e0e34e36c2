package perf

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"
)

// Version describes the build, for example `peregrine 0.1.0 (1a2b3c4d5e6f, go1.27, linux/amd64)`.
// stamped is the version set at link time. If it is empty, the module version is used.
func Version(stamped string) string {
	version, revision := stamped, ""
	if info, ok := debug.ReadBuildInfo(); ok {
		version = cmp.Or(version, info.Main.Version)
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" && len(s.Value) >= 12 {
				revision = s.Value[:12] + ", "
			}
		}
	}
	if version == "" || version == "(devel)" {
		version = "development build"
	}
	return fmt.Sprintf("peregrine %s (%s%s, %s/%s)", version, revision, runtime.Version(), runtime.GOOS, runtime.GOARCH)
}
