package namesrv

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/wire"
)

// settings holds the values that UPDATE_NAMESRV_CONFIG can change, with immediate effect. Names
// and defaults follow NamesrvConfig (5.5.0).
type settings map[string]string

const scanIntervalKey = "scanNotActiveBrokerInterval" // milliseconds

func defaultSettings() settings {
	return settings{
		"deleteTopicWithBrokerRegistration": "false",
		"enableAllTopicList":                "true",
		"enableTopicList":                   "true",
		"orderMessageEnable":                "false",
		"returnOrderTopicConfigToBroker":    "true",
		scanIntervalKey:                     "5000",
	}
}

// forbiddenSettings are the keys that clients must not change, because that would allow writes
// to arbitrary paths.
var forbiddenSettings = []string{"configBlackList", "configStorePath", "kvConfigPath", "rocketmqHome"}

func (s *Server) loadSettings(initial map[string]string) error {
	data, err := s.o.Settings.Load(func(data []byte) error {
		if i := bytes.IndexByte(data, 0); i >= 0 {
			return fmt.Errorf("the name server's settings file is corrupt, or not a text file: zero byte at offset %d", i)
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("load name server settings: %w", err)
	}
	values := parseLines(data)
	maps.Copy(values, initial)
	if ignored := s.settings.apply(values); ignored != "" {
		s.o.Logger.Warn("name server settings are invalid or have no effect", "keys", ignored)
	}
	return nil
}

// apply copies the valid values of known keys into t and returns a list of the other keys.
func (t settings) apply(values map[string]string) string {
	var ignored []string
	for _, key := range slices.Sorted(maps.Keys(values)) {
		ms, err := strconv.ParseUint(values[key], 10, 31)
		switch {
		case key == scanIntervalKey && err == nil && ms > 0:
			t[key] = fmt.Sprint(max(ms, 10))
		case key != scanIntervalKey && t[key] != "":
			t[key] = fmt.Sprint(strings.EqualFold(values[key], "true"))
		default:
			ignored = append(ignored, key)
		}
	}
	return strings.Join(ignored, ", ")
}

func (s *Server) scanInterval() time.Duration {
	s.mu.RLock()
	defer s.mu.RUnlock()
	ms, _ := strconv.Atoi(s.settings[scanIntervalKey])
	return time.Duration(ms) * time.Millisecond
}

func (t settings) text() []byte {
	var text []byte
	for _, key := range slices.Sorted(maps.Keys(t)) {
		text = append(append(append(append(text, key...), '='), t[key]...), '\n')
	}
	return text
}

// parseLines parses `key=value` lines as written by mqadmin. Continuation lines are not supported.
func parseLines(text []byte) map[string]string {
	values := make(map[string]string)
	for line := range strings.Lines(string(text)) {
		line = strings.TrimSpace(line)
		if line == "" || line[0] == '#' || line[0] == '!' {
			continue
		}
		key, value, _ := strings.Cut(line, "=")
		values[strings.TrimSpace(key)] = strings.TrimSpace(value)
	}
	return values
}

func (s *Server) updateConfig(c *call) wire.Reply {
	if len(c.cmd.Body) > settingsBytesMax {
		return failure(wire.ResponseInvalidParameter, "the settings are longer than 64 KiB")
	}
	values := parseLines(c.cmd.Body)
	for _, key := range forbiddenSettings {
		if _, has := values[key]; has {
			return failure(wire.ResponseNoPermission, "Can not update config in black list.")
		}
	}
	s.files.Lock()
	defer s.files.Unlock()
	s.mu.RLock()
	next := maps.Clone(s.settings)
	s.mu.RUnlock()
	reply := success(nil, nil)
	if ignored := next.apply(values); ignored != "" {
		// Only warn about these keys, and still succeed. Apache RocketMQ accepts any key, and
		// scripts rely on that.
		s.o.Logger.Warn("name server settings are invalid or have no effect", "keys", ignored, "remote", c.remote)
		reply.Remark = "these keys are invalid or without effect: " + ignored
	}
	if maps.Equal(next, s.settings) {
		return reply
	}
	// A failed save is only a warning. It is usual in containers with a read-only root.
	if err := s.o.Settings.Save(next.text()); err != nil {
		s.o.Logger.Warn("changed name server settings were not saved", "err", err, "hint", "set kvConfigPath to a writable directory")
		reply.Remark = strings.TrimSuffix("kept in memory only until the next start: "+err.Error()+"; "+reply.Remark, "; ")
	}
	s.mu.Lock()
	s.settings = next
	s.mu.Unlock()
	s.reconfigured.Notify()
	s.o.Logger.Info("name server settings changed", "settings", next, "remote", c.remote)
	return reply
}

func (s *Server) getConfig(*call) wire.Reply { return success(nil, s.Config()) }

// Config returns the settings and Options.Facts as sorted key=value lines.
func (s *Server) Config() []byte {
	s.mu.RLock()
	all := maps.Clone(s.settings)
	s.mu.RUnlock()
	maps.Copy(all, s.o.Facts)
	return all.text()
}
