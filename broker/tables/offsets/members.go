package offsets

import (
	"strconv"
	"strings"
)

// Each member of a group that broadcasts reads every queue, so each member has pull positions of
// its own. They are kept in Positions under a name that no group can have.

const memberSeparator = "\x00"

// AppendMemberName appends the name under which a broadcasting member has its pull positions.
//
// hot: 0 allocs if dst has room.
func AppendMemberName(dst []byte, group string, conn uint64) []byte {
	return strconv.AppendUint(append(append(dst, group...), memberSeparator...), conn, 10)
}

// SplitMemberName is the inverse of AppendMemberName. The name of a group is returned as it is.
func SplitMemberName(name string) (group string, conn uint64, isMember bool) {
	group, number, isMember := strings.Cut(name, memberSeparator)
	conn, _ = strconv.ParseUint(number, 10, 64)
	return group, conn, isMember
}
