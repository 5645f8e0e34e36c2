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

// GroupOfName returns the group in a name from AppendMemberName. The name of a group is returned as
// it is.
func GroupOfName(name string) (group string, isMember bool) {
	group, _, isMember = strings.Cut(name, memberSeparator)
	return group, isMember
}
