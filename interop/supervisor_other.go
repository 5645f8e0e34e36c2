//go:build integration && !linux

package interop

// supervised calls runTests directly. The supervisor depends on features of Linux, and so do all
// tests that mount file systems or create namespaces.
func supervised(runTests func() (int, error)) (int, error) { return runTests() }
