package wire

import "fmt"

// VersionName returns the release that a protocol version stands for, such as "5.5.0", or
// "5.5.0-SNAPSHOT" for an even number (MQVersion). Numbers outside 4.0.0 to 5.9.9 give "3.x" or
// "unknown".
func VersionName(version int32) string {
	const first, last = 212, 611 // 4.0.0-SNAPSHOT and 5.9.9
	switch {
	case version < 0 || version > last:
		return "unknown"
	case version < first:
		return "3.x"
	}
	n := (version - first) / 2
	name := fmt.Sprintf("%d.%d.%d", 4+n/100, n/10%10, n%10)
	if version%2 == 0 {
		name += "-SNAPSHOT"
	}
	return name
}
