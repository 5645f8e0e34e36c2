// Package benchtest has a fake broker for the tests of `peregrine bench`. Unlike a real broker, it
// loses, repeats, corrupts and delays messages on demand, so that a test can see the checks fail.
package benchtest
