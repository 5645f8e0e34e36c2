//go:build !portable

package sysio

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// DeviceCounts returns the reads and writes of the block device that holds path, and their bytes,
// since the machine has started. It fails for a file system without such a device, such as the
// overlay of a container.
func DeviceCounts(path string) (operations, bytes int64, _ error) {
	var file unix.Stat_t
	if err := unix.Stat(path, &file); err != nil {
		return 0, 0, err
	}
	text, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(file.Dev), unix.Minor(file.Dev)))
	if err != nil {
		return 0, 0, err
	}
	const sectorBytes = 512 // whatever the sectors of the device are
	var reads, sectorsRead, writes, sectorsWritten, unused int64
	_, err = fmt.Sscan(string(text), &reads, &unused, &sectorsRead, &unused, &writes, &unused, &sectorsWritten)
	return reads + writes, (sectorsRead + sectorsWritten) * sectorBytes, err
}
