package pop

import (
	"encoding/json"
	"errors"
	"maps"
	"path/filepath"
	"slices"
	"sync"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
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
	// Owner is the user for whom the mode counts. Set overwrites it, and responses lack it.
	Owner string `json:"peregrineOwner,omitempty"`
}

// modeBytes estimates the memory of a Mode without its names.
const modeBytes = 512

func (m Mode) bytes() int64 { return int64(modeBytes + 2*(len(m.ConsumerGroup)+len(m.Topic))) }

// Modes is the table of request modes (MessageRequestModeManager). A change is a record of the
// state log, and messageRequestMode.json is its checkpoint. It is safe for concurrent use.
type Modes struct {
	log     *statelog.Log
	file    *statefile.File
	memory  *budget.Pool
	deleted func(subKey) bool

	mu    sync.Mutex // guards the fields below
	modes map[subKey]Mode
}

type modesLayout struct {
	Modes map[string]map[string]Mode `json:"messageRequestModeMap"` // by topic and group
}

func openModes(o Options) (*Modes, error) {
	m := &Modes{file: statefile.New(o.FS, filepath.Join(o.Dir, "messageRequestMode.json"), o.Logger),
		memory: o.Ledgers.Open(budget.Modes), log: o.Log, modes: map[subKey]Mode{}}
	m.deleted = func(key subKey) bool { return o.Topics.Find(key.topic) == nil || o.Groups.Find(key.group) == nil }
	_, err := m.file.Load(func(data []byte) (err error) {
		m.modes, err = parseModes(data)
		return err
	})
	m.chargeAll(1)
	m.file.Touch()
	o.Log.Register(statelog.Modes, statelog.Table{Apply: m.apply, File: m.file, Save: m.save})
	return m, err
}

// parseModes decodes the content of messageRequestMode.json. After an error the map is empty, and
// not nil.
func parseModes(data []byte) (modes map[subKey]Mode, err error) {
	var l modesLayout
	modes = map[subKey]Mode{}
	if _, err := statefile.Decode(data, &l); err != nil {
		return modes, err
	}
	for topic, groups := range l.Modes {
		for group, mode := range groups {
			// The keys of the file decide, so that a mode is charged and pruned under the same
			// names.
			mode.ConsumerGroup = group
			mode.Topic = topic
			modes[subKey{group, topic}] = mode
		}
	}
	return modes, nil
}

// Get returns the mode that was set for a group and topic.
func (m *Modes) Get(group, topic string) (mode Mode, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	mode, ok = m.modes[subKey{group, topic}]
	return mode, ok
}

// Set stores a mode, which the caller has validated.
func (m *Modes) Set(by account.ID, mode Mode) *wire.Error {
	return m.log.ChangeFor(by, func() (entries []statelog.Entry, _ *wire.Error) {
		m.mu.Lock()
		defer m.mu.Unlock()
		old, known := m.modes[subKey{mode.ConsumerGroup, mode.Topic}]
		mode.Owner = old.Owner
		if !known {
			mode.Owner = by.Username()
		}
		if !known && !m.memory.Fits(by, mode.bytes()) {
			// Modes outlive their groups and topics, and are given up only when space is needed.
			entries = m.prune()
			if !m.fitsAfterPrune(by, mode) {
				full := wire.NewError(wire.ResponseSystemError,
					"the table of request modes (PULL or POP) is full; delete unused groups or topics")
				return nil, owners.Rejection(by, budget.Modes, full)
			}
		}
		return append(entries, mode.entry()), nil
	})
}

// fitsAfterPrune reports whether the account by has room for the mode added once the entries of
// prune are applied. It requires mu.
func (m *Modes) fitsAfterPrune(by account.ID, added Mode) bool {
	for key, mode := range m.modes {
		if m.deleted(key) {
			m.charge(mode, -1)
			defer m.charge(mode, 1)
		}
	}
	return m.memory.Fits(by, added.bytes())
}

// charge adds the memory of a mode to its owner's account, or with the sign -1 removes it.
func (m *Modes) charge(mode Mode, sign int64) {
	m.memory.Add(account.User(mode.Owner), sign*mode.bytes())
}

func (m *Modes) chargeAll(sign int64) {
	for _, mode := range m.modes {
		m.charge(mode, sign)
	}
}

// entry returns the state log entry that stores m, or that deletes the mode if m.Mode is empty. The
// entry needs no key, because its value names the group and the topic.
func (m Mode) entry() statelog.Entry {
	value, _ := json.Marshal(m)
	return statelog.Entry{Table: statelog.Modes, Value: value}
}

func (m *Modes) apply(entries []statelog.Entry, _ message.PhyOffset) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.file.Touch()
	for _, e := range entries {
		var mode Mode
		if err := json.Unmarshal(e.Value, &mode); err != nil {
			return statelog.Invalid(e, err)
		}
		key := subKey{mode.ConsumerGroup, mode.Topic}
		if old, known := m.modes[key]; known {
			m.charge(old, -1)
		}
		delete(m.modes, key)
		if mode.Mode != "" {
			m.charge(mode, 1)
			m.modes[key] = mode
		}
	}
	return nil
}

// prune returns the entries that remove the modes of deleted groups and topics. As in Apache
// RocketMQ, they otherwise apply again after a re-creation. It requires mu.
func (m *Modes) prune() (entries []statelog.Entry) {
	for key, mode := range m.modes {
		if m.deleted(key) {
			mode.Mode = ""
			entries = append(entries, mode.entry())
		}
	}
	return entries
}

func (m *Modes) save() error {
	return m.file.Save(func() []byte {
		list := m.list()
		return statefile.AppendPretty(nil, encodeModes(list))
	})
}

// Body returns the response body of GET_ALL_MESSAGE_REQUEST_MODE.
func (m *Modes) Body() []byte {
	list := m.list()
	list = owners.Trim(list, owners.ListBytesMax, func(mode Mode) (account.ID, int64) {
		const textBytes = 100
		return account.User(mode.Owner), mode.bytes() - modeBytes + textBytes
	})
	for i := range list {
		list[i].Owner = ""
	}
	return encodeModes(list)
}

func (m *Modes) list() []Mode {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Values(m.modes))
}

func encodeModes(list []Mode) []byte {
	l := modesLayout{map[string]map[string]Mode{}}
	for _, mode := range list {
		if l.Modes[mode.Topic] == nil {
			l.Modes[mode.Topic] = map[string]Mode{}
		}
		l.Modes[mode.Topic][mode.ConsumerGroup] = mode
	}
	return statefile.Merge(l, nil)
}

// Mirror replaces the modes by those in a master's response body for GET_ALL_MESSAGE_REQUEST_MODE.
func (m *Modes) Mirror(body []byte) error {
	modes, err := parseModes(body)
	if err != nil {
		return errors.Join(errors.New("invalid request modes"), err)
	}

	// The master is polled, and the file should be written only after a change.
	m.mu.Lock()
	if !maps.Equal(modes, m.modes) {
		m.chargeAll(-1)
		m.modes = modes
		m.chargeAll(1)
		m.file.Touch()
	}
	m.mu.Unlock()
	return nil
}
