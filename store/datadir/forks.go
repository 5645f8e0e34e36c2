package datadir

import (
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

const (
	// ForksName is the file in which a master without a controller lists its forks: the log offsets
	// at which it has continued after a crash. It exists from the master's first slave on.
	ForksName = "peregrine.forks"
	// MasterSyncedName is the file in which such a master's slave keeps one offset, up to which the
	// master is known to have synced its log.
	MasterSyncedName = "peregrine.masterSynced"
)

// FormatOffsets returns log offsets in decimal, with spaces between them.
func FormatOffsets(offsets []message.PhyOffset) string {
	var words []string
	for _, offset := range offsets {
		words = append(words, strconv.FormatInt(int64(offset), 10))
	}
	return strings.Join(words, " ")
}

// ParseOffsets is the reverse of FormatOffsets. The offsets must ascend, and be at most ForksMax.
func ParseOffsets(text string) (offsets []message.PhyOffset, err error) {
	previous := int64(-1)
	for word := range strings.FieldsSeq(text) {
		n, err := strconv.ParseInt(word, 10, 64)
		if err != nil || n <= previous || len(offsets) == ForksMax {
			return nil, fmt.Errorf("%.40q does not continue a list of at most %d ascending log offsets", word, ForksMax)
		}
		offsets = append(offsets, message.PhyOffset(n))
		previous = n
	}
	return offsets, nil
}

// ReadOffsets reads ForksName or MasterSyncedName.
func ReadOffsets(fsys sysio.FS, root, name string) ([]message.PhyOffset, error) {
	data, err := sysio.ReadFile(fsys, filepath.Join(root, name))
	if err != nil {
		return nil, err
	}
	return ParseOffsets(string(data))
}

// WriteOffsets durably replaces ForksName or MasterSyncedName.
func WriteOffsets(fsys sysio.FS, root, name string, offsets ...message.PhyOffset) error {
	return sysio.AtomicWriteFile(fsys, filepath.Join(root, name), []byte(FormatOffsets(offsets)+"\n"), false)
}
