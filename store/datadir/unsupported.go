package datadir

import (
	"fmt"
	"path/filepath"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// checkUnsupported rejects messages and tables in formats that peregrine cannot read, and warns
// about data it ignores. Empty directories pass, since Apache RocketMQ creates them on every start.
func (lay *Layout) checkUnsupported(fsys sysio.FS, set base.Settings, entries []sysio.Info) error {
	for _, e := range entries {
		if !e.Dir {
			continue
		}
		path := filepath.Join(set.Root, e.Name)
		holds, refused, why := isAnyFile, true, ""
		switch {
		case strings.HasPrefix(e.Name, "dledger-"):
			why = "this is a DLedger log (enableDLegerCommitLog), which peregrine does not read; use Apache RocketMQ"
		case e.Name == "consumequeue_rocksdb":
			why = "these are RocksDB consume queues (storeType=defaultRocksDB), which peregrine does not read; " +
				"migrate to storeType=default with Apache RocketMQ"
		case e.Name == "tieredstore":
			why = whyTiered
		case e.Name == "rocksdbstore":
			holds, refused = isRocksData, false
			why = "RocksDB index, timers and transactions (indexRocksDBEnable, timerRocksDBEnable, transRocksDBEnable) are not read: " +
				"keys are reindexed " +
				"from the log; pending timers and transactions are left untouched"
		case e.Name == "kvStore":
			holds = isRocksData
			why = "these are POP records in RocksDB (popConsumerKVServiceEnable), which peregrine does not read, so unacknowledged " +
				"messages would be lost; have consumers acknowledge them under Apache RocketMQ, then move this directory away"
		default:
			continue
		}
		found, err := findFile(fsys, path, holds)
		switch {
		case err != nil:
			return fmt.Errorf("store: %w", err)
		case found != "" && refused:
			return base.Refuse(path, "%s (first file: %s)", why, found)
		case found != "":
			lay.warn("%s: %s", path, why)
		}
	}
	return checkConfigDir(fsys, filepath.Join(set.Root, configDirName))
}

const whyTiered = "this is tiered store data (messageStorePlugIn), which peregrine does not read, " +
	"so offloaded messages would be missing; " +
	"move them back or let them expire with Apache RocketMQ"

// configDirName is where the broker keeps its tables.
const configDirName = "config"

// checkConfigDir rejects a directory in place of a JSON table, tables kept in RocksDB, and tiered
// store metadata, whose data files may be anywhere.
func checkConfigDir(fsys sysio.FS, dir string) error {
	entries, err := base.ReadDirIfExists(fsys, dir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	for _, e := range entries {
		path := filepath.Join(dir, e.Name)
		if !e.Dir {
			if e.Name == "tieredStoreMetadata.json" && e.Size > 0 {
				return base.Refuse(path, "%s, then move this file away", whyTiered)
			}
			continue
		}
		if strings.HasSuffix(strings.TrimSuffix(e.Name, ".bak"), ".json") {
			return base.Refuse(path, "is a directory, expected a file; move it away and restore the file; "+
				"without it and its .bak the broker starts with an empty table")
		}
		found, err := findFile(fsys, path, isRocksData)
		if err != nil {
			return fmt.Errorf("store: %w", err)
		}
		switch {
		case found == "", e.Name == "users", e.Name == "acls": // the keys that enable access control stop the start
		case e.Name == "rdb":
			return base.Refuse(path, "topics, groups and offsets are in RocksDB here (configManagerVersion=v2), which peregrine does "+
				"not read. Keep this directory: it is the only copy, and Apache's export to JSON writes nothing for v2. To migrate, "+
				"list them on the running Apache broker (mqadmin exportMetadata, consumerProgress) and recreate them on a broker "+
				"with configManagerVersion=v1")
		default:
			return base.Refuse(path,
				"topics, groups or offsets are in RocksDB here (storeType=defaultRocksDB), which peregrine does not read, "+
					"and the JSON files are stale (first file: %s); export them with mqadmin rocksDBConfigToJson, "+
					"check the JSON files, then move this directory away", found)
		}
	}
	return nil
}

func isAnyFile(string) bool { return true }

// isRocksData reports whether name is a RocksDB table or write-ahead log.
func isRocksData(name string) bool {
	return strings.HasSuffix(name, ".sst") || strings.HasSuffix(name, ".log")
}

// findFile returns the first non-empty file under dir whose name satisfies counts, or "".
func findFile(fsys sysio.FS, dir string, counts func(name string) bool) (string, error) {
	entries, err := base.ReadDirIfExists(fsys, dir)
	if err != nil {
		return "", err
	}
	for _, e := range entries {
		path := filepath.Join(dir, e.Name)
		if !e.Dir {
			if e.Size > 0 && counts(e.Name) {
				return path, nil
			}
			continue
		}
		if found, err := findFile(fsys, path, counts); err != nil || found != "" {
			return found, err
		}
	}
	return "", nil
}
