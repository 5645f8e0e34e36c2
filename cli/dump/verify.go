package dump

import (
	"errors"
	"fmt"
	"path/filepath"

	"peregrine/store"
	"peregrine/store/inspect"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/kvqueue"
	"peregrine/store/tiered"
)

// open lists a directory that mount has returned.
func (o *options) open(where inspect.Options) (*inspect.Directory, error) {
	d, err := inspect.Open(where)
	if err != nil {
		if refused := o.startupError(where, nil); refused != "" {
			err = fmt.Errorf("%w; %s: %s", err, inspect.StartRefuses, refused)
		}
		return nil, err
	}
	if o.corruptQueues != nil && !wasBeingCreated(d, o.corruptQueues) {
		d.Findings = append(d.Findings, kvFinding(where, kvqueue.Dir(where.Root), o.corruptQueues.Error()))
	}
	return d, nil
}

// verifyAll checks the files, the light queues and the moved records. progress may be nil.
func (o *options) verifyAll(
	d *inspect.Directory, where inspect.Options, progress func(done, all int64), found func(inspect.Finding),
) (inspect.Report, error) {
	report, err := d.Verify(inspect.VerifyOptions{Refused: o.startupError(where, d), Known: o.knownCorrupt(where),
		LastRun: o.lastRun(d), Progress: progress, Found: found})
	count := func(f inspect.Finding) {
		found(f)
		report.Findings++
	}
	if err == nil {
		err = errors.Join(verifyLight(d, where, count), verifyMoved(d, count))
	}
	return report, err
}

// lastRun returns nil if another broker has run last.
func (o *options) lastRun(d *inspect.Directory) *inspect.LastRun {
	cfg, err := o.startConfig(nil)
	if err != nil {
		return nil
	}

	// The lock file shows whether peregrine ran last. But peregrine's first start can crash before
	// it has written that file, so a store without log files also counts as peregrine's.
	powerCut, ok := store.LastRun(o.fs, cfg)
	_, err = o.fs.Stat(filepath.Join(cfg.StorePathRootDir, store.RestoredName))
	restored := err == nil || tiered.IsRestored(o.fs, cfg.StorePathRootDir)
	if !ok && !restored && len(d.Log) > 0 {
		return nil
	}
	return &inspect.LastRun{PowerCut: powerCut, Restored: restored}
}

// wasBeingCreated reports whether err is about a key-value store whose creation a crash has
// interrupted. The next start creates it, and fills it from the queue files or the log.
func wasBeingCreated(d *inspect.Directory, err error) bool {
	// A start converts the queues to the key-value store before it writes the abort file. A crash
	// during the conversion therefore leaves no abort file, and all queues are still in files.
	converting := len(d.Queues) > 0 || len(d.Log) == 0
	return pebbledb.IsAbsent(err) && (d.Abort || converting)
}
