package node

import (
	"cmp"
	"path/filepath"

	"peregrine/broker/pop"
	"peregrine/internal/config"
	"peregrine/internal/dataformat"
	"peregrine/internal/sysio"
	"peregrine/store"
)

// CheckFormat fails if a newer release has written the store, one of its files that have a version
// of their own, or the directory of the embedded controller. It only reads, and comes before all
// steps of a start that write.
func CheckFormat(fsys sysio.FS, cfg *config.Config) error {
	err := cmp.Or(store.CheckFormat(fsys, cfg), pop.CheckFormat(fsys, filepath.Join(cfg.StorePathRootDir, "config")))
	if _, hasController := cfg.ControllerAddrToListen(); err == nil && hasController {
		return dataformat.Check(fsys, cfg.ControllerDir(), cfg.ControllerDir(), dataformat.Controller)
	}
	return err
}

// recordFormat only warns of a failure. A store without a version has version 1, and a broker must
// be able to start on a full disk.
func (n *Node) recordFormat() {
	if err := dataformat.Raise(n.machine.FS, n.cfg.StorePathRootDir, dataformat.First); err != nil {
		n.logger.Warn("writing the format version of the store failed; the next start tries again", "err", err)
	}
}
