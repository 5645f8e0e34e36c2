package pop

import (
	"encoding/json"
	"errors"
	"path/filepath"
	"sync"

	"peregrine/broker/statefile"
	"peregrine/broker/statelog"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Mode says how a group's Remoting consumers read a topic (SetMessageRequestModeRequestBody).
type Mode struct {
	ConsumerGroup string `json:"consumerGroup"`
	Mode          string `json:"mode"` // PULL or POP
	// PopShareQueueNum is the number of other members whose queues a member also pops. 0 or less
	// means all.
	PopShareQueueNum int32  `json:"popShareQueueNum"`
	Topic            string `json:"topic"`
}

// modeBytes estimates the memory of a Mode without its names.
const modeBytes = 512

func (m Mode) bytes() int64 { return int64(modeBytes + 2*(len(m.ConsumerGroup)+len(m.Topic))) }

// Modes is the table of request modes (MessageRequestModeManager). A change is a record of the
// state log, and messageRequestMode.json is its checkpoint. It is safe for concurrent use.
type Modes struct {
	log      *statelog.Log
	file     *statefile.File
	bytesMax int64
	deleted  func(subKey) bool

	mu         sync.Mutex // guards the fields below
	modes      map[subKey]Mode
	bytes      int64
	generation uint64 // counts changes, so that save skips a file that is up to date
}

type modesLayout struct {
	Modes map[string]map[string]Mode `json:"messageRequestModeMap"` // by topic and group
}

func openModes(o Options) (*Modes, error) {
	m := &Modes{file: statefile.New(o.FS, filepath.Join(o.Dir, "messageRequestMode.json"), o.Logger), bytesMax: o.BytesMax / 4,
		log: o.Log, modes: map[subKey]Mode{}, generation: 1}
	m.deleted = func(key subKey) bool { return o.Topics.Find(key.topic) == nil || o.Groups.Find(key.group) == nil }
	_, err := m.file.Load(func(data []byte) (err error) {
		m.modes, m.bytes, err = parseModes(data)
		return err
	})
	o.Log.Register(statelog.Modes, statelog.Table{Apply: m.apply, File: m.file, Save: m.save})
	return m, err
}

// parseModes returns an empty map with an error.
func parseModes(data []byte) (modes map[subKey]Mode, bytes int64, err error) {
	var l modesLayout
	modes = map[subKey]Mode{}
	data, err = statefile.Standard(data)
	if err = errors.Join(err, json.Unmarshal(data, &l)); err != nil {
		return modes, 0, err
	}
	for topic, groups := range l.Modes {
		for group, mode := range groups {
			// The keys of the file decide, so that a mode is charged and pruned under the same
			// names.
			mode.ConsumerGroup = group
			mode.Topic = topic
			modes[subKey{group, topic}] = mode
			bytes += mode.bytes()
		}
	}
	return modes, bytes, nil
}

// Get returns the mode that was set for a group and topic.
func (m *Modes) Get(group, topic string) (mode Mode, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	mode, ok = m.modes[subKey{group, topic}]
	return mode, ok
}

// Set stores a mode, which the caller has validated.
func (m *Modes) Set(mode Mode) *wire.Error {
	return m.log.Change(func() (entries []statelog.Entry, _ *wire.Error) {
		m.mu.Lock()
		defer m.mu.Unlock()
		if _, known := m.modes[subKey{mode.ConsumerGroup, mode.Topic}]; !known && m.bytes+mode.bytes() > m.bytesMax {
			// Modes outlive their groups and topics, and are given up only when space is needed.
			var freed int64
			entries, freed = m.prune()
			if m.bytes-freed+mode.bytes() > m.bytesMax {
				return nil, wire.NewError(wire.ResponseSystemError, "the table of request modes is full; delete unused groups or topics")
			}
		}
		return append(entries, mode.entry()), nil
	})
}

// entry returns the entry that stores m, or deletes it if its Mode is empty. The value says it all.
func (m Mode) entry() statelog.Entry {
	value, _ := json.Marshal(m)
	return statelog.Entry{Table: statelog.Modes, Value: value}
}

func (m *Modes) apply(entries []statelog.Entry, _ message.PhyOffset) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.generation++
	for _, e := range entries {
		var mode Mode
		if err := json.Unmarshal(e.Value, &mode); err != nil {
			return statelog.Invalid(e, err)
		}
		key := subKey{mode.ConsumerGroup, mode.Topic}
		if _, known := m.modes[key]; known {
			m.bytes -= mode.bytes()
			delete(m.modes, key)
		}
		if mode.Mode != "" {
			m.bytes += mode.bytes()
			m.modes[key] = mode
		}
	}
	return nil
}

// prune returns the entries that remove the modes of deleted groups and topics. As in Apache
// RocketMQ, they otherwise apply again after a re-creation. It requires mu.
func (m *Modes) prune() (entries []statelog.Entry, freed int64) {
	for key, mode := range m.modes {
		if m.deleted(key) {
			mode.Mode = ""
			entries = append(entries, mode.entry())
			freed += mode.bytes()
		}
	}
	return entries, freed
}

func (m *Modes) save() error {
	m.mu.Lock()
	want := m.generation
	m.mu.Unlock()
	return m.file.Save(want, func() ([]byte, uint64) {
		body, generation := m.encode()
		return statefile.AppendPretty(nil, body), generation
	})
}

// Body returns the response body of GET_ALL_MESSAGE_REQUEST_MODE.
func (m *Modes) Body() []byte {
	body, _ := m.encode()
	return body
}

func (m *Modes) encode() ([]byte, uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := modesLayout{map[string]map[string]Mode{}}
	for key, mode := range m.modes {
		if l.Modes[key.topic] == nil {
			l.Modes[key.topic] = map[string]Mode{}
		}
		l.Modes[key.topic][key.group] = mode
	}
	return statefile.Merge(l, nil), m.generation
}
