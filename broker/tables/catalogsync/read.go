package catalogsync

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"peregrine/internal/catalog"
	"peregrine/internal/loop"
)

// update is the result of a read: the items that the catalog has and the copy in memory lacks.
type update struct {
	head          catalog.Page // the last page, without its items
	items         []catalog.Item
	isWhole       bool // it replaces the copy
	isUnsupported bool // the controllers keep no catalog
}

// follow keeps the copy up to date. It logs no failure, since replicas.Manager reports controllers
// that cannot be reached.
func (s *Service) follow(ctx context.Context) {
	retry := loop.Backoff{Min: retryMin, Max: retryMax}
	for ctx.Err() == nil {
		s.mu.Lock()
		from := s.head
		s.mu.Unlock()
		u, err := s.read(ctx, from, s.hasRead.Load())
		if err == nil || u.isUnsupported {
			s.changeMu.Lock()
			// Merge only if the copy is still at the version from which this read began. An
			// administrator's change may have refreshed the copy in the meantime.
			if s.head.ID == from.ID && s.head.Version == from.Version {
				s.merge(u)
			}
			s.changeMu.Unlock()
		}
		if err != nil {
			retry.Sleep(ctx)
			continue
		}
		retry.Reset()
		s.woken.Notify()
		loop.Sleep(ctx, pollGap)
	}
}

// refresh brings the copy in memory up to date with all that the controllers have committed. Under
// controllers that keep no catalog, the copy becomes empty. The caller holds changeMu.
func (s *Service) refresh(ctx context.Context) error {
	retry := loop.Backoff{Min: retryMin, Max: retryMax}
	// Report the first error, because the last error only says that the time is up.
	var first error
	for {
		u, err := s.read(ctx, s.head, false)
		if err == nil || u.isUnsupported {
			s.merge(u)
			return nil
		}
		first = cmp.Or(first, err)
		if !retry.Sleep(ctx) {
			return fmt.Errorf("the catalog needs a majority of the controllers, which keep the cluster's topics, groups, "+
				"users and settings: %w", first)
		}
	}
}

// read gets all pages of the catalog after the version in from. The pages must be merged together
// and never singly. An item that was deleted and then written again appears only at its new
// version, on a later page. After applying just the earlier pages, the position would have passed
// the deletion without making it.
func (s *Service) read(ctx context.Context, from catalog.Page, wait bool) (update, error) {
	u := update{head: from}
	for {
		q := catalog.Query{Broker: s.broker, ID: u.head.ID, After: u.head.Version, Wait: wait}
		page, err := s.controller.ReadCatalog(ctx, q)
		if err != nil {
			return update{isWhole: true, isUnsupported: errors.Is(err, errors.ErrUnsupported)}, err
		}
		wait = false
		if page.ID != q.ID || page.Forgotten != u.head.Forgotten || page.Version < q.After {
			u = update{head: catalog.Page{ID: page.ID, Forgotten: page.Forgotten}, isWhole: true}
			continue
		}
		u.items = append(u.items, page.Items...)
		u.head = page
		u.head.Items = nil
		if !page.More {
			return u, nil
		}
	}
}

// merge adds an update to the copy in memory, and lets its settings and users take effect. The
// caller holds changeMu.
func (s *Service) merge(u update) {
	s.mu.Lock()
	if u.isWhole || s.settings == nil {
		s.items = catalog.Items{}
		s.settings = map[string]catalog.Item{}
		s.lastRemoval = 0
		s.key = sealingKey{}
	}
	s.head = u.head
	for _, item := range u.items {
		s.items.Put(item)
		s.noteSetting(item)
		s.lastRemoval = max(s.lastRemoval, item.Deleted, item.Purged)
		if !item.Exists() {
			s.lastRemoval = item.Version
		}
	}
	s.mu.Unlock()
	s.applySettings(!u.isUnsupported)
	s.supersedeUsers(true)
	s.hasRead.Store(true)
}
