package groups

import (
	"maps"
	"reflect"
	"slices"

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
	for _, group := range slices.AppendSeq(slices.Collect(maps.Keys(t.forbidden)), maps.Keys(master.ForbiddenTable)) {
		if topics := master.ForbiddenTable[group]; !maps.Equal(t.forbidden[group], topics) {
			t.setForbidden(group, topics)
			changed = true
		}
	}
	if changed {
		t.file.Touch()
	}
	t.admin.Unlock()
}
