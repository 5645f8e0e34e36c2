package broker

import (
	"peregrine/broker/front/remoting/processor"
	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/shared"
	"peregrine/internal/config"
)

func (b *Broker) openCatalog() (err error) {
	file := statefile.New(b.fs, b.statePath("catalog.json"), b.logger)
	if !b.cfg.StartsAsSlave() {
		return shared.NoteOutside(file)
	}
	if !b.cfg.EnableControllerMode {
		return nil
	}
	b.catalog, err = shared.Open(shared.Options{
		Config: b.live, Log: b.state, File: file, Logger: b.logger,
		Topics: b.topics, Groups: b.groups, Quotas: b.quotas, Access: b.access, Deletions: b.deletions, Deleted: b.polls.WakeDeleted,
		IntN:         b.store.IntN,
		SaveSettings: func(changes []config.Change) error { return processor.SaveSettings(b.fs, b.file, changes) },
	})
	if err == nil {
		b.store.RetainFrom(b.catalog.RetainFrom)
	}
	return err
}

// prepareCatalog reports whether an elected broker has what it needs of the catalog.
func (r *role) prepareCatalog() bool {
	err := r.b.catalog.Prepare()
	if err == nil {
		r.catalogErr.Store(nil)
	} else if r.catalogErr.Swap(&err) == nil {
		r.b.logger.Warn("waiting for the catalog before serving", "err", err)
	}
	return err == nil
}

func (b *Broker) leadCatalog() error {
	if b.catalog != nil {
		b.catalog.Lead()
		b.store.ExpireTopics() // as in leadTables
	}
	return nil
}
