package namesrv

import (
	"fmt"
	"maps"

	"peregrine/internal/nested"
	"peregrine/wire"
)

// orderNamespace maps each ordered topic to its brokers and queue counts: `broker-a:4;broker-b:4`.
const orderNamespace = "ORDER_TOPIC_CONFIG"

// kvTable is namespace → key → value.
type kvTable map[string]map[string]string

// kvLayout is kvConfig.json (kvconfig.KVConfigSerializeWrapper).
type kvLayout struct {
	ConfigTable map[string]map[string]string `json:"configTable"`
}

func (s *Server) loadKV() error {
	s.kv = make(kvTable)
	var layout kvLayout
	data, err := s.o.KV.Load(func(data []byte) error {
		layout = kvLayout{}
		return wire.DecodeFile(data, &layout)
	})
	if err != nil {
		return fmt.Errorf("load name server KV table: %w", err)
	}
	if data != nil && layout.ConfigTable != nil {
		s.kv = layout.ConfigTable
	}
	return nil
}

func (t kvTable) bytes() int {
	sum := 0
	for namespace, entries := range t {
		sum += kvEntryBytes + len(namespace)
		for key, value := range entries {
			sum += kvEntryBytes + len(key) + len(value)
		}
	}
	return sum
}

// changeKV applies change to a copy of the table and installs it only after it has been saved.
func (s *Server) changeKV(change func(kvTable) *wire.Error) wire.Reply {
	s.files.Lock()
	defer s.files.Unlock()
	s.mu.RLock()
	next := make(kvTable, len(s.kv))
	for namespace, entries := range s.kv {
		next[namespace] = maps.Clone(entries)
	}
	s.mu.RUnlock()
	if rejection := change(next); rejection != nil {
		return rejection.Reply()
	}
	if err := s.o.KV.Save(wire.EncodeBody(kvLayout{ConfigTable: next})); err != nil {
		s.o.Logger.Error("saving name server KV table failed", "err", err)
		return failure(wire.ResponseSystemError, "the KV table cannot be saved: "+err.Error())
	}
	s.mu.Lock()
	s.kv = next
	s.mu.Unlock()
	return success(nil, nil)
}

func (s *Server) putKV(c *call) wire.Reply {
	var h wire.PutKVConfigRequestHeader
	if err := wire.DecodeHeader(c.cmd, &h); err != nil {
		// Apache RocketMQ has a specific remark for these two fields.
		_, hasNamespace := c.cmd.GetExt("namespace")
		_, hasKey := c.cmd.GetExt("key")
		if !hasNamespace || !hasKey {
			return failure(wire.ResponseSystemError, "namespace or key is null")
		}
		return wire.ReplyOf(err)
	}
	// Allow only an eighth of the memory, because a change makes several copies of the table.
	limit := int(min(KVBytesMax, s.memory.Max()/8))
	return s.changeKV(func(t kvTable) *wire.Error {
		if t.bytes()+len(h.Namespace)+len(h.Key)+len(h.Value) > limit {
			return wire.NewError(wire.ResponseSystemError, "the KV table is full")
		}
		nested.Set(t, h.Namespace, h.Key, h.Value)
		// Check the encoded size too, because JSON escapes can multiply the size of a value.
		if len(wire.EncodeBody(kvLayout{ConfigTable: t})) > limit {
			return wire.NewError(wire.ResponseSystemError, "the KV table is full")
		}
		return nil
	})
}

func (s *Server) deleteKV(_ *call, h wire.KVConfigRequestHeader) wire.Reply {
	s.mu.RLock()
	_, has := s.kv[h.Namespace][h.Key]
	s.mu.RUnlock()
	if !has {
		return success(nil, nil)
	}
	return s.changeKV(func(t kvTable) *wire.Error {
		delete(t[h.Namespace], h.Key)
		return nil
	})
}

func (s *Server) getKV(_ *call, h wire.KVConfigRequestHeader) wire.Reply {
	s.mu.RLock()
	value, has := s.kv[h.Namespace][h.Key]
	s.mu.RUnlock()
	if !has {
		return wire.Reply{Code: wire.ResponseQueryNotFound, Remark: "No config item, Namespace: " + h.Namespace + " Key: " + h.Key,
			Header: wire.GetKVConfigResponseHeader{}}
	}
	return success(wire.GetKVConfigResponseHeader{Value: &value}, nil)
}

func (s *Server) listKV(_ *call, h wire.GetKVListByNamespaceRequestHeader) wire.Reply {
	s.mu.RLock()
	entries, has := s.kv[h.Namespace]
	s.mu.RUnlock() // entries is immutable; see changeKV
	if !has {
		return failure(wire.ResponseQueryNotFound, "No config item, Namespace: "+h.Namespace)
	}
	return success(nil, wire.EncodeBody(wire.KVTable{Table: entries}))
}

// orderConfigs returns the ordered-topic table for a registration response, or nil.
func (s *Server) orderConfigs() []byte {
	s.mu.RLock()
	entries, has := s.kv[orderNamespace]
	enabled := s.settings["returnOrderTopicConfigToBroker"] == "true"
	s.mu.RUnlock()
	if !has || !enabled {
		return nil
	}
	return wire.EncodeBody(wire.KVTable{Table: entries})
}
