package shared

import (
	"context"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/catalog"
	"peregrine/internal/config"
	"peregrine/wire"
)

// valuePrefix begins the value of a setting, since an empty value would remove the item.
const valuePrefix = "="

func settingIn(item catalog.Item) string { return strings.TrimPrefix(string(item.Value), valuePrefix) }

// noteSetting keeps the newer of the values for the cluster and for this broker name. The caller
// holds turn, and passes the items in order.
func (s *Service) noteSetting(item catalog.Item) {
	if item.Key.Kind() != catalog.Setting || !item.Exists() {
		return
	}
	key, broker, _ := strings.Cut(item.Key.Name(), "/")
	// An earlier broker of this name may have been retired with brokerPermission=4.
	isForThisName := broker == s.broker && s.isMember() && item.Version > s.head.Self.Since
	if (broker == "" || isForThisName) && config.ScopeOf(key) != config.NodeScope {
		s.settings[key] = item
	}
}

// applySettings requires turn.
func (s *Service) applySettings() {
	// A slave's position can be ahead of what it has read, which does not matter here.
	p, _ := s.current()
	if !s.isMember() || p.ID != s.head.ID || p.Since != s.head.Self.Since {
		return
	}
	for _, key := range slices.Sorted(maps.Keys(s.settings)) {
		item := s.settings[key]
		// A shorter retention from before a name has joined would delete its messages.
		isTaken := p.WasEmpty || item.Version > p.Since
		if item.Version <= s.settingsAt || !isTaken || s.setting(key) == settingIn(item) {
			continue
		}
		s.o.Logger.Warn("taking a setting from the catalog", "key", key, "from", s.setting(key), "to", settingIn(item))
		// If broker.conf is read-only, the next start takes it from the catalog again.
		save := func(changes []config.Change) { _ = s.o.SaveSettings(changes) }
		if _, err := s.o.Config.Change(map[string]string{key: settingIn(item)}, save); err != nil {
			s.o.Logger.Error("cannot apply a definition of the catalog", "key", item.Key, "err", err)
		}
	}
	s.settingsAt = s.head.Version
}

// setting returns the value in force, or "" for an unknown key.
func (s *Service) setting(key string) string {
	for _, k := range config.Keys() {
		if k.Name == key {
			return k.Get(s.o.Config.Get())
		}
	}
	return ""
}

// Configure commits valid changes of settings, and then calls local to make them here. They are for
// the replicas of this broker name or, with forCluster, of all. It reports whether the catalog has
// all of them. Any replica may call it, and s may be nil.
func (s *Service) Configure(changes []config.Change, forCluster bool, local func() *wire.Error) (isKept bool, _ *wire.Error) {
	if s == nil {
		return false, local()
	}
	var writes []catalog.Write
	for _, c := range changes {
		if config.ScopeOf(c.Key) != config.NodeScope {
			writes = append(writes, s.settingWrite(c.Key, c.To, forCluster))
		}
	}
	if len(writes) == 0 {
		return false, local()
	}
	plan := func(context.Context) ([]catalog.Write, error) {
		isKept = len(writes) == len(changes)
		return writes, nil
	}
	rejection := s.run(request{plan: plan, local: local})
	return isKept, rejection
}

// settingWrite uses Force, because a value for the cluster also ends those for single names.
func (s *Service) settingWrite(key, value string, forCluster bool) catalog.Write {
	if !forCluster || config.ScopeOf(key) == config.BrokerScope {
		key += "/" + s.broker
	}
	return catalog.Write{Op: catalog.Force, Key: catalog.Setting.Key(key), Value: []byte(valuePrefix + value)}
}
