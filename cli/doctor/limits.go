package doctor

import (
	"fmt"
	"math"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"peregrine/internal/budget"
	"peregrine/internal/diagnosis"
	"peregrine/internal/sysio"
)

const (
	// openFilesMin leaves about 5,000 descriptors for Remoting connections.
	openFilesMin = 8192
	// Below memoryBytesMin, the budgets for requests hold only a few messages of the maximum size.
	memoryBytesMin = 256 << 20
)

// limits are those of this process. A value is 0 if it is unlimited or unknown.
type limits struct {
	openFiles, memoryBytes, fileBytes, addressBytes, mappings int64
}

func readLimits() (l limits) {
	rlimit := func(resource int) int64 {
		var r unix.Rlimit
		if unix.Getrlimit(resource, &r) != nil || r.Cur >= math.MaxInt64 {
			return 0
		}
		return int64(r.Cur)
	}
	_, _ = sysio.RaiseNoFile() // as the broker does
	l.openFiles = rlimit(unix.RLIMIT_NOFILE)
	l.fileBytes = rlimit(unix.RLIMIT_FSIZE)
	l.addressBytes = rlimit(unix.RLIMIT_AS)
	l.memoryBytes, _ = sysio.PhysicalMemory()
	if text, err := os.ReadFile("/proc/sys/vm/max_map_count"); err == nil {
		l.mappings, _ = strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	}
	return l
}

func (d *doctor) checkLimits(l limits, fileBytes int64) {
	files := budget.DivideDescriptors(uint64(l.openFiles))
	switch detail := fmt.Sprintf("%d, enough for about %d connections", l.openFiles, files.Network); {
	case l.openFiles == 0:
		d.add("open files", ok, "no limit", "")
	case l.openFiles < openFilesMin:
		d.add("open files", warn, detail, "raise the hard limit to 65536: ulimit -Hn, LimitNOFILE in systemd, or --ulimit nofile in Docker")
	default:
		d.add("open files", ok, detail, "")
	}
	switch detail := diagnosis.Bytes(l.memoryBytes) + " for the process and its page cache"; {
	case l.memoryBytes == 0:
		d.add("memory", skipped, "this system does not report it", "")
	case l.memoryBytes < memoryBytesMin:
		d.add("memory", warn, detail+"; large messages and lagging consumers will be slow",
			"allow "+diagnosis.Bytes(memoryBytesMin)+" or more")
	default:
		d.add("memory", ok, detail, "")
	}
	if l.fileBytes > 0 && l.fileBytes < fileBytes {
		d.add("file size", fail, "files are limited to "+diagnosis.Bytes(l.fileBytes)+", but a log file has "+diagnosis.Bytes(fileBytes),
			"remove the limit: ulimit -f unlimited, or LimitFSIZE=infinity in systemd")
	}
	if l.addressBytes > 0 {
		d.add("address space", warn, "it is limited to "+diagnosis.Bytes(l.addressBytes)+", and every mapped log file counts",
			"remove the limit: ulimit -v unlimited, or LimitAS=infinity in systemd")
	}
	if needed := 2 * int64(files.MappedLog); l.mappings > 0 && l.mappings < needed {
		d.add("mappings", warn, fmt.Sprintf("vm.max_map_count is %d, and the log alone may use %d", l.mappings, files.MappedLog),
			fmt.Sprintf("sysctl -w vm.max_map_count=%d", max(needed, 65530)))
	}
}
