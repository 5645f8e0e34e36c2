//go:build !portable

package doctor

import (
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/internal/testutil"
)

// NFS without its lock service answers in this way.
func TestStoreWithoutLocksFails(t *testing.T) {
	testutil.FailFcntl(t, unix.ENOLCK, unix.F_OFD_GETLK, unix.F_GETLK)
	expect(t, run(t, "--store "+t.TempDir()+"/new"), "store fail lock", "the file system cannot lock files")
}
