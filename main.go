// Command peregrine is a broker and name server compatible with Apache RocketMQ.
// See ARCHITECTURE.md for an overview of the code.
package main

import (
	"os"

	"peregrine/cli"
)

// version is set by release builds with -ldflags "-X main.version=...". If it is empty, the
// version is the one in perf/version.go.
var version string

func main() {
	os.Exit(cli.Main(version, os.Args[1:], os.Stdout, os.Stderr))
}
