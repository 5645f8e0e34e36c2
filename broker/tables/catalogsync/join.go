package catalogsync

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"

	"peregrine/broker/state/statefile"
	"peregrine/internal/catalog"
	"peregrine/internal/config"
	"peregrine/wire"
)

// errCannotJoin is wrapped by each error that keeps a broker name from joining the catalog but lets
// it serve without the catalog, such as an unfinished upgrade.
var errCannotJoin = errors.New("this broker name cannot join the cluster's catalog yet")

// kinds are the kinds of catalog items that correspond to a table of the broker, in a fixed order.
var kinds = []catalog.Kind{catalog.User, catalog.Quota, catalog.Group, catalog.Topic}

// The methods in this file require changeMu.

func (s *Service) isMember() bool { return s.head.Self.Since != 0 }

// localKeys returns the keys of all objects in the tables.
func (s *Service) localKeys() (keys []catalog.Key) {
	for _, kind := range kinds {
		if s.tables[kind] == nil {
			continue
		}
		for _, name := range s.tables[kind].SharedNames() {
			keys = append(keys, kind.Key(name))
		}
	}
	return keys
}

// isEmpty reports whether the tables have nothing that the catalog could overwrite.
func (s *Service) isEmpty() bool {
	return !slices.ContainsFunc(s.localKeys(), func(key catalog.Key) bool { return !s.local(key).Implicit })
}

func (s *Service) isInThisCatalog(p position) bool {
	return p.ID != "" && p.ID == s.head.ID && p.Version <= s.head.Version
}

// hasLeft reports whether this broker name has stopped following the catalog since its tables were
// at p. It must then go on from p, like a broker name that was only down. Otherwise the users that
// were deleted in the meantime would stay valid here.
func (s *Service) hasLeft(p position) bool {
	return s.isInThisCatalog(p) && (p.Since != s.head.Self.Since || p.Outside)
}

// hasServedSince reports whether a broker name that has left the catalog at p has had clients
// since. Such a broker name must not make the deletions of topics and groups that it seems to have
// missed. For example, topic T was deleted and created again while Apache RocketMQ was the master.
// That master got both commands directly, so deleting T now would destroy the messages of the new
// topic.
func (s *Service) hasServedSince(p position) bool {
	return p.Outside || p.Since < s.head.Outside || s.leads
}

// NoteOutside is for a master without a controller. If its store has once followed a catalog, it
// records in that store's catalog.json that the broker name now serves without it. It fails if
// that would shorten the retention by surprise, since broker.conf lacks the catalog's settings.
func NoteOutside(file *statefile.File, cfg *config.Config) error {
	var s Service
	if _, err := file.Load(s.setPosition); err != nil || s.position.ID == "" || s.position.Outside {
		return err
	}
	if hours, _ := strconv.ParseInt(s.position.Settings[retentionKey].Value, 10, 64); hours > cfg.FileReservedTime {
		return fmt.Errorf(`the catalog of the cluster has kept this store's messages for %d hours (set with "config set"), but without `+
			"enableControllerMode broker.conf applies, and they would be deleted after %d; set fileReservedTime=%[1]d for this start",
			hours, cfg.FileReservedTime)
	}
	s.position.Outside = true
	data, _ := json.MarshalIndent(s.position, "", "\t")
	return file.Replace(data)
}

// join makes the broker name a member of the catalog, and imports its objects. It stores the first
// position in s.joined, and apply then writes that position to the state log. If this master fails
// before that, its successor runs join again.
func (s *Service) join(ctx context.Context) error {
	if s.joined != nil && s.joined.ID == s.head.ID && s.joined.Since == s.head.Self.Since {
		return nil
	}
	s.joined = nil
	isEmpty := s.isEmpty()
	if s.lacksKey() && isEmpty {
		// A new broker name that cannot decrypt the users must not become a master. It would appear
		// in the routes without having any user.
		return errNoKey
	} else if s.lacksKey() && !s.isMember() {
		return fmt.Errorf("%w: %w", errCannotJoin, errNoKey)
	}
	// Register with the controllers, which makes the membership start now. The exception is a
	// member that has tables but has lost its position: it keeps its old membership, so that it
	// still gets the changes that it has missed. A member whose position is from other controllers
	// does register. Its tables are newer than this catalog, whose old items would undo their
	// changes.
	former, _ := s.current()
	isReturning := s.hasLeft(former)
	if isEmpty || !s.isMember() || former.ID != "" {
		if err := s.register(ctx); err != nil || !s.isMember() {
			return err
		}
	}
	if err := s.publishKey(ctx); err != nil {
		return err
	}
	settings, settingImports := s.carrySettings(former)
	self := s.head.Self
	first := position{ID: s.head.ID, Since: self.Since, WasEmpty: isEmpty, Deleted: self.Applied, Settings: settings}
	switch {
	case isEmpty:
	case isReturning:
		first.Version = former.Version
		first.Users = former.Users
		first.Left = max(former.Version, 1)
		if !s.hasServedSince(former) {
			first.Deleted = former.Deleted
		}
	default:
		first.Version = self.Since
		first.Users = self.Since
	}
	if err := s.commit(ctx, false, append(settingImports, s.imports(first.Deleted)...)); err != nil {
		return err
	}
	first.AutoCreatedGroups = former.AutoCreatedGroups || s.o.Config.Get().AutoCreateSubscriptionGroup
	s.joined = &first
	s.o.Logger.Info("joined the catalog", "source", s.head.Source, "wasEmpty", isEmpty)
	return s.refresh(ctx)
}

// register asks the controllers to make this broker name a member, which creates the catalog if
// there is none. It does nothing under controllers that keep no catalog.
func (s *Service) register(ctx context.Context) error {
	change := catalog.Change{Broker: s.broker, ID: s.head.ID, Base: s.head.Version, Join: true}
	if change.ID == "" {
		change.ID = strconv.Itoa(s.o.IntN(math.MaxInt))
	}
	switch err := s.controller.ChangeCatalog(ctx, change); {
	case errors.Is(err, errors.ErrUnsupported):
		return nil
	case isRejected(err, wire.ResponseServiceNotAvailable):
		return fmt.Errorf("%w: %w", errCannotJoin, err)
	case err != nil:
		return err
	}
	return s.refresh(ctx)
}

// imports returns the writes that add this broker's objects to the catalog when it joins. Every
// broker name imports its topics. Only the first broker name also imports its users, groups and
// quotas. An object is left out if the catalog has deleted it after the version applied, since this
// broker is about to delete it too.
func (s *Service) imports(applied int64) (writes []catalog.Write) {
	for _, key := range s.localKeys() {
		d := s.local(key)
		item := s.items.Get(key)
		isDeleted := d.Value == nil || item.Deleted > applied
		isWanted := s.head.Source == s.broker && item.Version == 0
		switch key.Kind() {
		case catalog.Topic:
			isWanted = true
		case catalog.Group:
			isWanted = isWanted && !d.Implicit
		}
		if isDeleted || !isWanted {
			continue
		}
		// Skip an object that is too large or cannot be encrypted, rather than fail the join.
		// Compare lists it as a difference.
		if w, err := s.writeOf(catalog.Import, key, d); err == nil && w.Bytes() <= catalog.BatchBytesMax {
			writes = append(writes, w)
		}
	}
	return writes
}
