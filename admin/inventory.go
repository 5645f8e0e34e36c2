package admin

import (
	"cmp"
	"maps"
	"slices"

	"peregrine/internal/nested"
)

// Inventory has the objects of one kind by name, on each broker that has them.
type Inventory[T any] map[string]map[Server]T

// ReadInventory calls read for the brokers concurrently.
func ReadInventory[T any](brokers []Server, read func(Server) (map[string]T, error)) (Inventory[T], error) {
	tables, err := Each(brokers, read)
	all := Inventory[T]{}
	for i, table := range tables {
		for name, object := range table {
			nested.Set(all, name, brokers[i], object)
		}
	}
	return all, err
}

// Holders returns the brokers that have an object, by name.
func (all Inventory[T]) Holders(name string) []Server {
	return slices.SortedFunc(maps.Keys(all[name]), func(a, b Server) int { return cmp.Compare(a.Name, b.Name) })
}
