// Package dataformat has the versions of the directories that peregrine keeps.
// docs/reference/format-versions.md lists them.
//
// A release that skipped what it does not understand would serve a state in which the store never
// was. For example, a deleted user could send again. So a release refuses newer data instead.
//
// Raise a version with any change whose data an earlier release would misread or lose. Write the
// new version before the first data that needs it, migrate the earlier data with a test, and add a
// row to that page. Version 1 of a store and of a controller is what release 0.6.0 writes.
// cli/releases_test.go opens a store that each release has really written, with every kind of
// state, and compares its content.
package dataformat

import (
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/internal/textfile"
)

// The versions of a store. A store keeps the lowest version that its data allows, so that its user
// can go back to an earlier release for as long as possible; see Raise.
const (
	First = 1
	// MovedRecords has records that retention has moved out of the log. An earlier release would
	// take those messages for expired.
	MovedRecords = 2
)

// The highest versions that this release reads. It reads all lower versions too.
//
// A snapshot, and so a backup, has the version of its store. A tier has a version of its own, which
// must be raised if an earlier release would misread the state files that the tier gets.
const (
	Store      = MovedRecords
	Controller = First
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

// Read returns the version of a directory. It returns 0 if the directory has no file of the
// version, which means First.
func Read(fsys sysio.FS, dir string) (version int, _ error) {
	path := filepath.Join(dir, FileName)
	text, err := sysio.ReadFile(fsys, path)
	if err != nil {
		return 0, sysio.IgnoreMissing(err)
	}
	version, err = strconv.Atoi(strings.TrimSpace(string(textfile.Decode(text))))
	if err != nil || version < First {
		return 0, fmt.Errorf("%s holds %.20q instead of a format version; write the version of the release that ran last into it, "+
			"from docs/reference/format-versions.md", path, text)
	}
	return version, nil
}

// Check fails unless dir is missing, or has at most the known version. what names the directory in
// the error. Check only reads.
func Check(fsys sysio.FS, dir, what string, known int) error {
	if _, err := fsys.Stat(filepath.Join(dir, FileName)); err != nil {
		return nil // if the directory cannot be searched, opening it reports that with a remedy
	}
	found, err := Read(fsys, dir)
	if found > known {
		return Unknown(what, found, known)
	}
	return err
}

// Raise durably gives a directory at least this version, and never lowers it. Call it before the
// first write of data that needs the version, and do not write that data after an error.
func Raise(fsys sysio.FS, dir string, version int) error {
	found, err := Read(fsys, dir)
	switch {
	case err != nil || found > version:
		return err
	case found == version:
		// An earlier call may have renamed the file, and then have failed to sync the directory.
		return fsys.SyncDir(dir)
	}
	return sysio.AtomicWriteFile(fsys, filepath.Join(dir, FileName), fmt.Appendln(nil, version), false)
}
