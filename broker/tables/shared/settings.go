package shared

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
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

// setting is a value that a broker name has taken from a catalog.
type setting struct {
	Value      string `json:"value"`
	ForCluster bool   `json:"forCluster,omitempty"`
	Version    int64  `json:"version,omitempty"` // of its item; 0 if it is from an earlier catalog
}

// wantedSettings returns a new map with those in p and the newer ones. The caller holds turn.
func (s *Service) wantedSettings(p position) map[string]setting {
	wanted := map[string]setting{}
	maps.Copy(wanted, p.Settings)
	// A slave's position can be ahead of what it has read, which does not matter here.
	if !s.isMember() || p.ID != s.head.ID || p.Since != s.head.Self.Since || p.Outside {
		// The retention may have been raised while the name followed no catalog.
		if hours, _ := strconv.Atoi(wanted["fileReservedTime"].Value); hours < int(s.o.Config.Get().FileReservedTime) {
			delete(wanted, "fileReservedTime")
		}
		return wanted
	}
	for key, item := range s.settings {
		// A shorter retention from before a name has joined would delete its messages.
		isTaken := p.WasEmpty || (item.Version > cmp.Or(p.Left, p.Since) && !item.Imported)
		if isTaken && item.Version > wanted[key].Version {
			wanted[key] = setting{settingIn(item), item.Key.Name() == key, item.Version}
		}
	}
	return wanted
}

// applySettings requires turn.
func (s *Service) applySettings() {
	p, _ := s.current()
	wanted := s.wantedSettings(p)
	for _, key := range slices.Sorted(maps.Keys(wanted)) {
		isNews := s.applied[key] != wanted[key]
		s.applied[key] = wanted[key]
		value := wanted[key].Value
		if !isNews || s.setting(key) == value {
			continue
		}
		s.o.Logger.Warn("taking a setting from the catalog", "key", key, "from", s.setting(key), "to", value)
		// If broker.conf is read-only, the next start takes it from the catalog again.
		save := func(changes []config.Change) { _ = s.o.SaveSettings(changes) }
		if _, err := s.o.Config.Change(map[string]string{key: value}, save); err != nil {
			s.o.Logger.Error("cannot apply a setting of the catalog", "key", key, "err", err)
		}
	}
}

// carrySettings returns the settings of an earlier catalog as they are in force, and on the first
// name their imports. The caller holds turn.
func (s *Service) carrySettings(former position) (carried map[string]setting, imports []catalog.Write) {
	carried = map[string]setting{}
	for _, key := range slices.Sorted(maps.Keys(former.Settings)) {
		kept := setting{Value: s.setting(key), ForCluster: former.Settings[key].ForCluster}
		carried[key] = kept
		if kept.ForCluster && s.head.Source == s.broker {
			w := s.settingWrite(key, kept.Value, true)
			w.Op = catalog.Import
			imports = append(imports, w)
		}
	}
	return carried, imports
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
	rejection := s.run(request{plan: plan, local: local, isSetting: true})
	return isKept, rejection
}

// settingWrite uses Force, because a value for the cluster also ends those for single names.
func (s *Service) settingWrite(key, value string, forCluster bool) catalog.Write {
	if !forCluster || config.ScopeOf(key) == config.BrokerScope {
		key += "/" + s.broker
	}
	return catalog.Write{Op: catalog.Force, Key: catalog.Setting.Key(key), Value: []byte(valuePrefix + value)}
}
