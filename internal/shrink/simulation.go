//go:build simulation

package shrink

import (
	"hash/crc32"
	"os"
)

// Limit lowers about half of the limits to between least and four times that. The seed comes from
// the environment, because package variables are initialized before a test can set anything.
func Limit(name string, normal, least int) int {
	seed := os.Getenv("PEREGRINE_SIMULATION_LIMITS")
	choice := int(crc32.ChecksumIEEE([]byte(seed+name)) % 251)
	if seed == "" || choice%2 == 0 {
		return normal
	}
	return min(least*(1+choice/2%4), normal)
}
