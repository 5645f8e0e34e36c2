package rocksdb

import (
	"errors"
	"fmt"
	"maps"
)

// The fields of a manifest record.
const (
	tagComparator   = 1
	tagFirstLog     = 2
	tagNextFile     = 3
	tagLastSequence = 4
	tagCursor       = 5
	tagDeletedTable = 6
	tagPreviousLog  = 9
	tagOldestLog    = 10
	tagNewTable     = 103
	tagFamily       = 200
	tagAddFamily    = 201
	tagDropFamily   = 202
	tagLastFamily   = 203
	tagGroup        = 300     // the number of records that follow in an atomic group
	tagOptional     = 1 << 13 // set in the tags of fields that a reader may skip

	// A new table ends in a list of attributes.
	attributesEnd     = 1
	attributeRequired = 1 << 6
)

// edit is one record of the manifest.
type edit struct {
	family, firstLog, following uint64
	name                        string // of a new family
	drop                        bool
	deleted                     []uint64
	added                       map[uint64]table
}

func (db *DB) readManifest(path string) error {
	db.families = map[uint64]*family{0: {name: DefaultFamily, tables: map[uint64]table{}}}
	var group []edit // applied only once it is complete
	applied := false
	err := readLog(db.fsys, path, false, func(record []byte) error {
		e, err := decodeEdit(record)
		if group = append(group, e); err != nil || e.following > 0 {
			return err
		}
		for i := range group {
			if err := db.apply(&group[i]); err != nil {
				return err
			}
		}
		group, applied = group[:0], true
		return nil
	})
	if err == nil && !applied {
		return errors.New("the RocksDB MANIFEST file has no complete record")
	}
	return err
}

func (db *DB) apply(e *edit) error {
	if e.name != "" {
		db.families[e.family] = &family{name: e.name, tables: map[uint64]table{}}
	}
	f := db.families[e.family]
	if f == nil {
		return fmt.Errorf("the RocksDB MANIFEST file refers to column family %d, which is unknown", e.family)
	}
	f.firstLog = max(f.firstLog, e.firstLog)
	// Delete before adding. A table that moves to another level is in both lists, and must remain.
	for _, number := range e.deleted {
		delete(f.tables, number)
	}
	maps.Copy(f.tables, e.added)
	if e.drop {
		delete(db.families, e.family)
	}
	return nil
}

func decodeEdit(record []byte) (edit, error) {
	e, d := edit{added: map[uint64]table{}}, decoder{b: record}
	for len(d.b) > 0 {
		switch tag := d.number(); tag {
		case tagComparator:
			if name := d.text(); d.err == nil && string(name) != "leveldb.BytewiseComparator" {
				return e, fmt.Errorf("the RocksDB key comparator %.64q is not supported", name)
			}
		case tagFirstLog:
			e.firstLog = d.number()
		case tagNextFile, tagLastSequence, tagPreviousLog, tagOldestLog, tagLastFamily:
			d.number()
		case tagCursor:
			_, _ = d.number(), d.text()
		case tagDeletedTable:
			d.number() // the level
			e.deleted = append(e.deleted, d.number())
		case tagNewTable:
			level := d.number()
			number := d.number()
			size := d.number()
			e.added[number] = table{level, size}
			d.text()   // the smallest key
			d.text()   // the largest key
			d.number() // the smallest sequence number
			d.number() // the largest sequence number
			for attribute := d.number(); attribute != attributesEnd && d.err == nil; attribute = d.number() {
				if d.text(); attribute&attributeRequired != 0 {
					return e, fmt.Errorf("the RocksDB MANIFEST file has table attribute %d, which is not supported", attribute)
				}
			}
		case tagFamily:
			e.family = d.number()
		case tagAddFamily:
			e.name = string(d.text())
		case tagDropFamily:
			e.drop = true
		case tagGroup:
			e.following = d.number()
		default:
			if tag&tagOptional == 0 && d.err == nil {
				return e, fmt.Errorf("the RocksDB MANIFEST file has field %d, which is not supported", tag)
			}
			d.text()
		}
	}
	return e, d.err
}
