package replicas

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strconv"
	"strings"

	"peregrine/internal/sysio"
)

// tempSuffix marks the file of an id that the controller may or may not have granted.
const tempSuffix = "-temp"

// OwnerName is the file in the store that records the store's broker name. The file with the
// replica's id has the broker name too, but a backup must not include that file, so it cannot
// identify a restored store.
const OwnerName = "peregrine.owner"

// checkOwner fails if the store has served another broker name, as after a restore of the wrong
// backup. Two broker names would otherwise deliver the same messages, and no broker would deliver
// the messages that this broker name had.
func (m *Manager) checkOwner() error {
	owner, err := sysio.ReadFile(m.FS, m.ownerPath())
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	if name := strings.TrimSpace(string(owner)); name != m.Config.BrokerName {
		return fmt.Errorf("the store belongs to broker %.300q, but brokerName is %s; correct that or restore the right store, "+
			"or delete %s to rename the broker", name, m.Config.BrokerName, m.ownerPath())
	}
	return nil
}

// recordOwner writes the file for checkOwner. It is only a precaution, so a full disk must not keep
// the broker from registering.
func (m *Manager) recordOwner() {
	if _, err := m.FS.Stat(m.ownerPath()); err == nil {
		return
	}
	if err := sysio.AtomicWriteFile(m.FS, m.ownerPath(), []byte(m.Config.BrokerName+"\n"), false); err != nil {
		m.Logger.Warn("could not record the broker name in the store", "err", err)
	}
}

func (m *Manager) ownerPath() string { return filepath.Join(m.Config.StorePathRootDir, OwnerName) }

// identity is the broker's id and its two files (BrokerMetadata and TempBrokerMetadata).
type identity struct {
	fs                  sysio.FS
	path, cluster, name string

	id        int64  // 0 if there is none
	checkCode string // not empty until the controller has granted the id
}

// load reads the id from the final file or, if that is missing, from the temporary file. A crash in
// commit can leave both.
func (i *identity) load() error {
	for _, file := range []struct {
		path   string
		fields int
	}{{i.path, 3}, {i.path + tempSuffix, 4}} {
		data, err := sysio.ReadFile(i.fs, file.path)
		if errors.Is(err, fs.ErrNotExist) || (err == nil && len(data) == 0) {
			// Apache RocketMQ writes the file in place, so a crash can leave it empty.
			continue
		}
		if err != nil {
			return err
		}
		text := strings.TrimSpace(string(data))
		rest, ours := strings.CutPrefix(text, i.prefix())
		// The file is well formed, but names another cluster or broker name. If this broker used
		// the id in it, the controller would take this store for the replica that has the same id
		// in the configured broker name.
		if !ours && strings.Count(text, "#") >= file.fields-1 {
			return fmt.Errorf("%s belongs to another broker: it holds %.300q, but the configuration says cluster %s and broker %s; "+
				"correct the configuration or use another directory", file.path, text, i.cluster, i.name)
		}
		number, code, _ := strings.Cut(rest, "#")
		id, err := strconv.ParseInt(number, 10, 64)
		hasInvalidID := err != nil || id < 1
		hasWrongFields := (code != "") != (file.fields == 4)
		if !ours || hasInvalidID || hasWrongFields {
			return fmt.Errorf("%s is corrupt: it holds %.300q; delete it to get a new broker id", file.path, text)
		}
		i.id = id
		i.checkCode = code
		return nil
	}
	return nil
}

func (i *identity) prefix() string { return i.cluster + "#" + i.name + "#" }

func (i *identity) granted() bool { return i.id != 0 && i.checkCode == "" }

// propose writes an id to the temporary file before the broker asks the controller for that id.
// After a crash, the broker then repeats the same request.
func (i *identity) propose(id int64, checkCode string) error {
	if err := i.write(i.path+tempSuffix, fmt.Sprintf("%d#%s", id, checkCode)); err != nil {
		return err
	}
	i.id = id
	i.checkCode = checkCode
	return nil
}

// commit records that the controller granted the proposed id.
func (i *identity) commit() error {
	if err := i.write(i.path, strconv.FormatInt(i.id, 10)); err != nil {
		return err
	}
	i.checkCode = ""
	_ = i.fs.Remove(i.path + tempSuffix) // load ignores it from now on
	return nil
}

func (i *identity) write(path, rest string) error {
	dir := filepath.Dir(path)
	// A new directory is synced into its parent, or a power cut could lose the id with it.
	if _, err := i.fs.Stat(dir); err != nil {
		if err := errors.Join(i.fs.MkdirAll(dir, sysio.DirMode), i.fs.SyncDir(filepath.Dir(dir))); err != nil {
			return err
		}
	}
	return sysio.AtomicWriteFile(i.fs, path, []byte(i.prefix()+rest), false)
}
