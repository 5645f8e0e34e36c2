package backup

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"

	"peregrine/internal/config"
	"peregrine/store/snapshot"
)

// protections has the keys that protect data or access, with their values from the weakest to the
// strongest. A key without values is a number, which is stronger if it is higher.
var protections = map[string][]string{
	"fileReservedTime":           nil,
	"flushDiskType":              {"ASYNC_FLUSH", "SYNC_FLUSH"},
	"cleanFileForciblyEnable":    {"true", "auto"},
	"brokerRole":                 {"ASYNC_MASTER", "SYNC_MASTER"},
	"aclEnable":                  {"false", "true"},
	"authenticationEnabled":      {"false", "true"},
	"authorizationEnabled":       {"false", "true"},
	"peregrine.listingsNeedUser": {"false", "true"},
	"tls.server.mode":            {"disabled", "permissive", "enforcing"},
}

// SettingsOf returns those of a broker's settings that a backup keeps.
func SettingsOf(all map[string]string) map[string]string {
	kept := map[string]string{}
	for key := range protections {
		if value, isSet := all[key]; isSet {
			kept[key] = value
		}
	}
	if all["enableControllerMode"] == "true" {
		delete(kept, "brokerRole") // the broker reports the role that it was elected for, and not a setting
	}
	return kept
}

func isWeaker(key, value, than string) bool {
	order := protections[key]
	if order == nil {
		a, aErr := strconv.ParseInt(value, 10, 64)
		b, bErr := strconv.ParseInt(than, 10, 64)
		return aErr == nil && bErr == nil && a < b
	}
	// A value that is not listed is never weaker, and counts as the strongest.
	rank := slices.Index(order, value)
	return rank >= 0 && rank < len(order)-1 && !slices.Contains(order[:rank+1], than)
}

// weakened describes the saved settings for which c has a weaker value.
func weakened(saved map[string]string, c *config.Config) (list []string) {
	for _, key := range config.Keys() {
		had, isSaved := saved[key.Name]
		if has := key.Get(c); isSaved && isWeaker(key.Name, has, had) {
			list = append(list, fmt.Sprintf("%s=%s instead of %s", key.Name, had, has))
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// withoutCatalog returns the settings of g that depend on broker.conf. In a cluster with
// controllers, the settings of the catalog come back with the snapshot, and override that file.
func (r *restorer) withoutCatalog(g Generation) (map[string]string, error) {
	if !r.Config.EnableControllerMode {
		return g.Settings, nil
	}
	var position struct {
		Settings map[string]json.RawMessage `json:"settings"`
	}
	err := r.dir.read(g.Snapshot, func(stream io.Reader) error {
		text, err := snapshot.ReadFile(bufio.NewReader(stream), snapshot.ForBackup, "config/catalog.json")
		if err != nil || text == nil {
			return err
		}
		return json.Unmarshal(text, &position)
	})
	if errors.Is(err, errDamaged) || errors.Is(err, snapshot.ErrCorrupt) {
		err = nil // the restore has another snapshot, and compares all settings
	}
	saved := maps.Clone(g.Settings)
	maps.DeleteFunc(saved, func(key, _ string) bool { return position.Settings[key] != nil })
	return saved, err
}
