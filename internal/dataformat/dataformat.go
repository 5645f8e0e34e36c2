// Package dataformat has the versions of the directories that peregrine keeps.
// docs/reference/format-versions.md lists them, and says when a version must be raised.
//
// A release that skipped what it does not understand would serve a state in which the store never
// was. For example, a deleted user could send again. So a release refuses newer data instead.
package dataformat

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strconv"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/internal/textfile"
)

// The versions that this release writes. It reads these and all lower versions.
//
// A backup, a tier and a replica's snapshot hold a store's data without its file of the version.
// So raise their own versions together with Store, or an earlier release would accept that data.
const (
	Store      = 1
	Controller = 1
)

// FileName is the file that has the version of its directory, as a decimal number. A directory
// without the file has version 1.
const FileName = "peregrine.format"

// ErrNewer is matched by the error for a directory, a file or a record of an unknown version.
var ErrNewer = errors.New("a newer release of peregrine has written this data; start that release, " +
	"or restore a backup from before the upgrade")

// Unknown returns the error for data whose version is not the one that this release knows.
func Unknown(what string, found, known int) error {
	return fmt.Errorf("%s has format version %d, but this release reads up to version %d: %w", what, found, known, ErrNewer)
}

// Check fails unless dir is missing, or has at most the known version. what names the directory in
// the error. Check only reads.
func Check(fsys sysio.FS, dir, what string, known int) error {
	path := filepath.Join(dir, FileName)
	if _, err := fsys.Stat(path); err != nil {
		return nil // if the directory cannot be searched, opening it reports that with a remedy
	}
	text, err := sysio.ReadFile(fsys, path)
	if err != nil {
		return err
	}
	found, err := strconv.Atoi(strings.TrimSpace(string(textfile.Decode(text))))
	if err != nil || found < 1 {
		return fmt.Errorf("%s holds %.20q instead of a format version; write the version of the release that ran last into it, "+
			"from docs/reference/format-versions.md", path, text)
	}
	if found > known {
		return Unknown(what, found, known)
	}
	return nil
}

// Record writes the version of a directory that Check has accepted, unless it has one.
func Record(fsys sysio.FS, dir string, version int) error {
	path := filepath.Join(dir, FileName)
	if _, err := fsys.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return sysio.AtomicWriteFile(fsys, path, fmt.Appendln(nil, version), false)
}
