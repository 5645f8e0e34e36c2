package cli

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"peregrine/broker/statefile"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/namesrv"
)

// newNamesrv completes o and opens a name server whose files are kvPath and one beside it.
func newNamesrv(kvPath, listen string, o namesrv.Options) (*namesrv.Server, error) {
	settingsPath := filepath.Join(filepath.Dir(kvPath), "namesrv.properties")
	o.KV, o.Settings = newStateFile(kvPath, o.Logger), newStateFile(settingsPath, o.Logger)
	o.Facts = map[string]string{"kvConfigPath": kvPath, "configStorePath": settingsPath, "listenPort": listen}
	o.BytesMax = budget.Process().NameServer
	o.Now = func() message.Millis { return message.Millis(time.Now().UnixMilli()) }
	return namesrv.New(o)
}

// stateFile adapts statefile.File for the name server.
type stateFile struct {
	dir   string // created by the first save, so that a name server can run on a read-only disk
	file  *statefile.File
	saves uint64 // generation; the name server serializes saves
}

func newStateFile(path string, logger *slog.Logger) *stateFile {
	return &stateFile{dir: filepath.Dir(path), file: statefile.New(sysio.OS{}, path, logger)}
}

func (f *stateFile) Load(valid func([]byte) error) (used []byte, err error) {
	_, err = f.file.Load(func(data []byte) error {
		if err := valid(data); err != nil {
			return err
		}
		used = data
		return nil
	})
	return used, err
}

func (f *stateFile) Save(data []byte) error {
	if err := errors.Join(os.MkdirAll(f.dir, 0o755), sysio.OS{}.SyncDir(filepath.Dir(f.dir))); err != nil {
		return err
	}
	f.saves++
	return f.file.Save(f.saves, func() ([]byte, uint64) { return data, f.saves })
}
