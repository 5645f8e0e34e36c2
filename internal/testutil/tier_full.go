//go:build full

package testutil

const fullTier = true
