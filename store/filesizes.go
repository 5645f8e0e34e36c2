package store

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// fileSizes are the settings that are fixed when a store is created. Retention deletes whole files
// and never the newest, so a small disk with files of the default sizes would stay full forever.
type fileSizes struct {
	log, queue   int64
	slots, items int
}

var defaultSizes = fileSizes{log: 1 << 30, queue: 6_000_000, slots: 5_000_000, items: 20_000_000}

// sizesFormat is the content of peregrine.sizes, which can be appended to a broker.conf.
const sizesFormat = "mappedFileSizeCommitLog=%d\nmappedFileSizeConsumeQueue=%d\nmaxHashSlotNum=%d\nmaxIndexNum=%d\n"

// apply returns a copy of c in which z replaces the default sizes.
func (z fileSizes) apply(c config.Config) *config.Config {
	if c.MappedFileSizeCommitLog == defaultSizes.log {
		c.MappedFileSizeCommitLog = z.log
	}
	if c.MappedFileSizeConsumeQueue == defaultSizes.queue {
		c.MappedFileSizeConsumeQueue = z.queue
	}
	if c.MaxHashSlotNum == defaultSizes.slots && c.MaxIndexNum == defaultSizes.items {
		c.MaxHashSlotNum = z.slots
		c.MaxIndexNum = z.items
	}
	return &c
}

// WithFileSizes returns c with the file sizes that Open would use. They differ from the defaults in
// a store that was created on a small disk. c is not modified.
func WithFileSizes(fsys sysio.FS, c *config.Config) (*config.Config, error) {
	c, _, err := fitSizes(fsys, c)
	return c, err
}

// fitSizes is WithFileSizes. If the sizes were chosen just now, it also returns the text to save.
func fitSizes(fsys sysio.FS, c *config.Config) (fitted *config.Config, save string, err error) {
	path := filepath.Join(c.StorePathRootDir, datadir.SizesName)
	if _, err := fsys.Stat(path); err == nil {
		text, err := sysio.ReadFile(fsys, path)
		if err != nil {
			return nil, "", fmt.Errorf("store: %w", err)
		}
		var z fileSizes
		_, err = fmt.Sscanf(string(text), sizesFormat, &z.log, &z.queue, &z.slots, &z.items)
		if err != nil || z.log < sysio.PageSize || z.queue <= 0 || z.slots <= 0 || z.items <= 0 {
			return nil, "", base.Refuse(path, "the file is corrupt; delete it and configure the sizes of the existing files")
		}
		return z.apply(*c), "", nil
	}
	disk := diskBytes(fsys, c.CommitLogDir())
	isSmallDisk := disk > 0 && disk < smallDiskBytes
	if c.MappedFileSizeCommitLog != defaultSizes.log || !isSmallDisk || hasData(fsys, c) {
		return c, "", nil
	}
	z := defaultSizes
	z.queue /= 10
	for z.log > disk/smallDiskFiles && z.log/2 > int64(c.MaxMessageSize)+recordOverheadMax {
		z.log = z.log / 2
		z.slots = z.slots / 2
	}
	z.items = 4 * z.slots
	c = z.apply(*c)
	return c, fmt.Sprintf(sizesFormat, c.MappedFileSizeCommitLog, c.MappedFileSizeConsumeQueue, c.MaxHashSlotNum, c.MaxIndexNum), nil
}

// diskBytes returns the size of the partition that holds or will hold dir, or 0 if it is unknown.
func diskBytes(fsys sysio.FS, dir string) int64 {
	u, err := fsys.DiskUsage(dir)
	if parent := filepath.Dir(dir); errors.Is(err, fs.ErrNotExist) && parent != dir {
		return diskBytes(fsys, parent)
	}
	return u.Total
}

// hasData reports whether the store may have files that fix its sizes.
func hasData(fsys sysio.FS, c *config.Config) bool {
	root := c.StorePathRootDir
	dledger, err := dledgerDirs(fsys, c)
	if err != nil {
		return true
	}
	for _, dir := range append(append(c.LogDirs(), dledger...), filepath.Join(root, format.QueueDirName),
		filepath.Join(root, format.IndexDirName)) {
		entries, err := base.ReadDirIfExists(fsys, dir)
		if err != nil || len(entries) > 1 || (len(entries) == 1 && entries[0].Name != "lost+found") {
			return true
		}
	}
	return false
}
