package groups

import (
	"maps"
	"reflect"

	"peregrine/internal/account"
	"peregrine/wire"
)

// Mirror replaces the groups by those of a master that is polled. The table keeps references to the
// contents of master.
func (t *Table) Mirror(master *wire.SubscriptionGroupWrapper) {
	t.admin.Lock()
	t.mu.Lock()
	changed := t.version != master.DataVersion
	t.version = master.DataVersion
	for name, config := range master.SubscriptionGroupTable {
		config.GroupName = name
		if config.Attributes == nil {
			config.Attributes = map[string]string{}
		}
		if g := t.byName[name]; g == nil || !reflect.DeepEqual(g.Config(), &config) {
			t.insert(config, nil, g.Owner())
			changed = true
		}
	}
	maps.DeleteFunc(t.byName, func(name string, g *Group) bool {
		_, kept := master.SubscriptionGroupTable[name]
		if kept = kept || wire.IsPredefinedGroup(name); !kept {
			t.memory.Add(g.Owner(), -sizeOf(g.Config()))
			changed = true
		}
		return !kept
	})
	t.mu.Unlock()
	if old := *t.forbidden.Load(); !maps.EqualFunc(old, master.ForbiddenTable, maps.Equal) {
		all := map[string]map[string]int32{}
		for group, topics := range master.ForbiddenTable {
			all[group] = topics
			t.memory.Add(account.None, forbiddenSize(group, topics))
		}
		for group, topics := range old {
			t.memory.Add(account.None, -forbiddenSize(group, topics))
		}
		t.forbidden.Store(&all)
		changed = true
	}
	if changed {
		t.file.Touch()
	}
	t.admin.Unlock()
}
