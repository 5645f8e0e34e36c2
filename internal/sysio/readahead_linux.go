//go:build !portable

package sysio

import (
	"fmt"
	"math/bits"

	"golang.org/x/sys/unix"
)

// largeFolioBytes is the most that one fault reads in a MADV_HUGEPAGE mapping.
const largeFolioBytes = 2 << 20

// boundReadAhead lets faults in b read ahead, but only one huge page if the device would read ahead
// more. That limit needs 2 MiB huge pages, and a kernel that does not then read single pages.
func boundReadAhead(path string, b []byte) error {
	ahead, _ := readAheadOf(path)
	huge, _ := readNumber("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
	if ahead <= largeFolioBytes || huge != largeFolioBytes || !kernelAtLeast(5, 18) {
		return unix.Madvise(b, unix.MADV_NORMAL)
	}
	if err := unix.Madvise(b, unix.MADV_HUGEPAGE); err != nil {
		return err
	}
	return unix.Madvise(b, unix.MADV_RANDOM)
}

func adviseRandom(b []byte) error {
	_ = unix.Madvise(b, unix.MADV_NOHUGEPAGE) // fails on a kernel without huge pages
	return unix.Madvise(b, unix.MADV_RANDOM)
}

// folioBytesMax assumes the largest size for a device whose read-ahead is unknown.
func folioBytesMax(path string) int64 {
	ahead, err := readAheadOf(path)
	if err != nil {
		return largeFolioBytes
	}
	return 1 << (bits.Len64(uint64(min(max(ahead, osPageSize), largeFolioBytes))) - 1)
}

// splitFolio marks one page as cold. The kernel tracks that for whole folios, and so first splits
// the folio of the page. It ignores a page that is not mapped.
func splitFolio(page []byte) error {
	if err := unix.Madvise(page, unix.MADV_POPULATE_READ); err != nil {
		return err
	}
	return unix.Madvise(page, unix.MADV_COLD)
}

// kernelAtLeast reports whether the kernel is version major.minor or later.
func kernelAtLeast(major, minor int) bool {
	kernel, _ := kernelAndMemory()
	var a, b int
	if n, _ := fmt.Sscanf(kernel, "Linux %d.%d", &a, &b); n != 2 {
		return false
	}
	return a > major || (a == major && b >= minor)
}

// readAheadOf returns the readahead limit, in bytes, of the device that holds path.
func readAheadOf(path string) (int64, error) {
	var st unix.Stat_t
	if err := unix.Stat(path, &st); err != nil {
		return 0, err
	}
	device := fmt.Sprintf("%d:%d", unix.Major(st.Dev), unix.Minor(st.Dev))
	// The setting's place in /sys depends on the device. Try the place for a whole disk, then for a
	// partition, and then for a file system without a block device.
	var err error
	for _, place := range []string{"/sys/dev/block/" + device + "/queue", "/sys/dev/block/" + device + "/../queue",
		"/sys/class/bdi/" + device} {
		var kib int64
		if kib, err = readNumber(place + "/read_ahead_kb"); err == nil {
			return kib << 10, nil
		}
	}
	return 0, err
}
