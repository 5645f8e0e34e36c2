package doctor

import (
	"errors"

	"peregrine/store"
	"peregrine/store/kv"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/kvqueue"
	"peregrine/store/light"
)

// inspectStore is store.Inspect for queues in any form. It reports on the key-value stores.
func (d *doctor) inspectStore(check string) (store.Survey, error) {
	const rebuilt = "none needed: the next start rebuilds it from the log"
	root, fsys := d.cfg.StorePathRootDir, d.fs
	queues, err := kvqueue.Snapshot(fsys, root, pebbledb.Open)
	switch {
	case errors.Is(err, kv.ErrCorrupt):
		d.add(check, warn, err.Error(), rebuilt)
	case err != nil:
		return store.Survey{}, err
	case queues.Mounted():
		defer queues.Close()
		fsys = queues
	}
	survey, err := store.Inspect(fsys, d.cfg)
	if err != nil {
		return survey, err
	}
	survey.PredictStart(d.running)
	if queues.Mounted() != d.cfg.KVQueues() && survey.Queues > 0 {
		d.add(check, warn, "the queues are not in the form that storeType="+d.cfg.StoreType+" selects",
			"none needed if you have changed storeType: the next start converts them")
	}
	snapshot, err := light.OpenSnapshot(d.fs, root, pebbledb.Open)
	if snapshot == nil && (d.cfg.EnableLmq || err != nil) {
		survey.FullScan = "the database of the light message queues must be built"
	}
	switch {
	case errors.Is(err, kv.ErrCorrupt):
		d.add(check, warn, err.Error(), rebuilt)
	case err != nil:
		return survey, err
	case snapshot != nil:
		if _ = snapshot.Close(); !d.cfg.EnableLmq && !light.HasLiteTopics(d.fs, root) {
			d.add(check, warn, "the directory has light message queues, which are not served",
				"set enableLmq=true and enableMultiDispatch=true, or delete "+light.Dir(root))
		}
	}
	return survey, nil
}
