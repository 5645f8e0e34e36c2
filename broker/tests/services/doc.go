// Package services contains only tests. They start whole brokers, and test one service or table at
// a time, such as POP, timers or quotas. The name of each file begins with the name of the package
// that it tests.
//
// These tests are not in the packages of their subjects because of what Go would have to build. A
// test in broker/pop that imported the harness would make Go compile every package between pop and
// the harness again, against the variant of pop that includes its test files, and then link one
// more whole broker. That takes about half a minute of CPU time for each such package.
package services
