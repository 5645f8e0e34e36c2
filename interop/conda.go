//go:build integration

package interop

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// CondaProgram returns a program from PATH or from the user's cache, where it installs its package
// of conda-forge if needed.
func CondaProgram(program, pkg string) (string, error) {
	return Tools.install("conda "+program, func() (string, error) { return findOrInstall(program, pkg) })
}

func findOrInstall(program, pkg string) (string, error) {
	if path, err := exec.LookPath(program); err == nil {
		return path, nil
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(cache, "peregrine", pkg)
	path := filepath.Join(dir, "bin", program)
	if _, err := os.Stat(path); err == nil {
		return path, nil
	}
	if err := FindPrograms("micromamba"); err != nil {
		return "", fmt.Errorf("%s is not in PATH, and it cannot be installed: %w", program, err)
	}
	return path, RunProgram(cache, "micromamba", "create", "-y", "-p", dir, "-c", "conda-forge", pkg)
}
