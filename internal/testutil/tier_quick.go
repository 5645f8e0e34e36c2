//go:build !full

package testutil

const fullTier = false
