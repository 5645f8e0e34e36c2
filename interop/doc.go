// Package interop is the harness for tests that run the peregrine binary, or Apache RocketMQ, with
// unmodified RocketMQ clients and tools as child processes. The tests are in one package for each
// subject, such as clients or replication. Such a package is called a suite. A helper belongs here
// only if several suites use it, or if it is a checker that has unit tests.
//
// The client programs in java, go, node and python only print events, which the checkers in
// check*.go validate. The client tests send their own requests through an independent Remoting
// client (remoting.go), so that a codec bug cannot cancel itself out. RawClient, for tests that
// need many frames, does use package wire.
//
// The helpers that take a testing.T have the build tag "integration", so that "make test" does not
// compile them. Each child has its own process group, directory and time limit. README.md explains
// how to run the tests.
package interop
