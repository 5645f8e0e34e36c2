package processor

import (
	"errors"
	"io/fs"
	"maps"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/tables/names"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// updateConfig serves UPDATE_BROKER_CONFIG (25; AdminBrokerProcessor.updateBrokerConfig). It
// changes all the settings or none, and saves them to broker.conf if it can. Blacklisted keys are
// rejected as in Apache RocketMQ. Unlike Apache, it also rejects invalid values and keys that have
// no effect at run time.
func (s *service) updateConfig(r *Request) wire.Reply {
	settings, err := config.ParseChange(r.Cmd.Body)
	if err != nil {
		return failure(wire.ResponseInvalidParameter, err.Error())
	}
	protected := append(strings.Split(s.Config.Get().ConfigBlackList, ";"), "configBlackList", "brokerConfigPath", "rocketmqHome")
	for key := range settings {
		r.Access.Note(key + "=" + config.Redact(key, settings[key]))
		if slices.Contains(protected, key) {
			s.Logger.Warn("rejected change of a protected setting", "key", names.Quote(key), "remote", r.Remote)
			return failure(wire.ResponseNoPermission, "Can not update config in black list.")
		}
	}
	if len(settings) == 0 {
		return success(nil, nil)
	}
	changes, err := s.Config.Check(settings)
	if err != nil {
		return invalidSettings(err).Reply()
	}
	var saveErr error
	isKept, rejection := s.Catalog.Configure(changes, r.Cmd.IsForCluster(), func() *wire.Error {
		changes, err = s.Config.Change(settings, func(changes []config.Change) { saveErr = SaveSettings(s.FS, s.ConfigFile, changes) })
		return invalidSettings(err)
	})
	if rejection != nil {
		return rejection.Reply()
	}
	s.settingsChanged.Store(int64(s.Now()))
	var notes []string
	for _, c := range changes {
		s.Logger.Info("a setting was changed by an administrator",
			"key", c.Key, "from", c.From, "to", c.To, "note", c.Note, "remote", r.Remote)
		if c.Note != "" {
			notes = append(notes, c.Key+": "+c.Note)
		}
	}
	if saveErr != nil && !isKept { // usual in containers, where the file is read-only or a mount point
		s.Logger.Warn("changed settings were not saved", "err", saveErr, "hint", "edit broker.conf to keep them after a restart")
		notes = append(notes, "kept in memory only until the next start: "+saveErr.Error())
	}
	return wire.Reply{Code: wire.ResponseSuccess, Remark: strings.Join(notes, "; ")}
}

func invalidSettings(err error) *wire.Error {
	if err == nil {
		return nil
	}
	return wire.NewError(wire.ResponseInvalidParameter, "nothing was changed: "+strings.ReplaceAll(err.Error(), "\n", "; "))
}

// SaveSettings updates broker.conf atomically and durably before the changes take effect. It
// preserves comments, unknown keys and manual edits.
func SaveSettings(fsys sysio.FS, file string, changes []config.Change) error {
	if file == "" {
		return errors.New("there is no broker.conf (-c)")
	}
	data, _, err := config.ReadConfFile(file, func(path string) ([]byte, error) { return sysio.ReadFile(fsys, path) })
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	text, err := config.EditFile(data, changes)
	if err == nil {
		err = sysio.AtomicWriteFile(fsys, file, text, true)
	}
	return err
}

// getConfig serves GET_BROKER_CONFIG (26): the effective configuration as properties, sorted by
// key.
func (s *service) getConfig(*Request) wire.Reply {
	// mqadmin's exports read this as the number of CPUs.
	values := map[string]string{"clientCallbackExecutorThreads": strconv.Itoa(runtime.NumCPU())}
	cfg, changes := s.Config.Get().InForce(), s.Config.Changes()
	for _, key := range config.Keys() {
		values[key.Name] = key.Get(cfg)
	}
	if status := s.Replication.Status(); cfg.EnableControllerMode { // Apache RocketMQ changes these with the role
		values["brokerId"] = strconv.FormatInt(status.BrokerID, 10)
		values["brokerRole"] = config.Slave
		if status.Master != nil {
			values["brokerRole"] = config.SyncMaster
		}
	}
	var body []byte
	for _, name := range slices.Sorted(maps.Keys(values)) {
		body = append(body, name...)
		body = append(body, '=')
		body = append(body, strings.ReplaceAll(values[name], `\`, `\\`)...)
		body = append(body, '\n')
	}
	version := wire.DataVersion{Timestamp: max(int64(s.Boot), s.settingsChanged.Load()), Counter: changes}
	return success(wire.GetBrokerConfigResponseHeader{Version: string(wire.EncodeBody(version))}, body)
}
