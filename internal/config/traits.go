package config

import (
	"slices"
	"sync"
)

// Trait is a property of a key. The tag traits of the key's field lists them, separated by |.
type Trait string

const (
	// DataKey says where the data is or how large its files are. Its line is read exactly as Apache
	// RocketMQ reads it, because an existing store depends on that.
	DataKey Trait = "data"
	// LayoutKey is a DataKey whose number must also be read as Java reads an int, or the directory
	// would not match its own configuration.
	LayoutKey Trait = "layout"
	// NameKey is a name that a tier, the controllers and the clients' offsets record. Quotes stay a
	// part of such a name, or an upgrade would rename the broker.
	NameKey Trait = "name"
	// NetworkKey shows that the operator expects clients or nodes on other machines.
	NetworkKey Trait = "network"
	// TuningKey concerns neither data nor access. Its default replaces a wrong value in a file, as
	// in Apache RocketMQ.
	TuningKey Trait = "tuning"

	// NamesrvKey also applies to a standalone name server, as the keys of TLSConfig do.
	NamesrvKey Trait = "namesrv"
	// ProxyKey also applies to a standalone proxy.
	ProxyKey Trait = "proxy"
	// ProducerKey is a ProxyKey of ProducerRules.
	ProducerKey Trait = "producer"

	// ReplicaKey must be the same on all replicas. Otherwise a replica cannot follow, or as the
	// master it deletes, refuses or exposes messages that the last master did not.
	ReplicaKey Trait = "replica"
	// MessageKey is a ReplicaKey that decides which messages a broker accepts, and how long and how
	// safely it keeps them.
	MessageKey Trait = "message"
)

// Has reports whether the key has a trait.
func (k Key) Has(trait Trait) bool { return slices.Contains(k.Traits, trait) }

// KeysWith returns the names of the keys that have a trait. The result is read-only.
func KeysWith(trait Trait) []string { return keysByTrait()[trait] }

var keysByTrait = sync.OnceValue(func() map[Trait][]string {
	names := map[Trait][]string{}
	for _, k := range parsedKeys() {
		for _, trait := range k.Traits {
			names[trait] = append(names[trait], k.Name)
		}
	}
	return names
})

func hasTrait(name string, trait Trait) bool { return slices.Contains(KeysWith(trait), name) }
