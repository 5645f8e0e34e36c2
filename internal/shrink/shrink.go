//go:build !simulation

// Package shrink marks the limits and batch sizes that the simulation may lower. It has a few
// thousand messages, and would otherwise never run the code that continues after a full batch.
package shrink

// Limit returns normal. In a build with the tag "simulation", a run's seed may choose a value near
// least instead. Use it to initialize a package variable; name must be unique.
func Limit(name string, normal, least int) int { return normal }
