// Package nested changes a map of maps, such as offsets by group and then by topic. It creates an
// inner map with its first entry, and deletes it with its last, so that no empty maps pile up.
package nested

// Set is m[outer][inner] = value. m must not be nil.
func Set[Outer, Inner comparable, V any, M ~map[Inner]V](m map[Outer]M, outer Outer, inner Inner, value V) {
	if m[outer] == nil {
		m[outer] = M{}
	}
	m[outer][inner] = value
}

// Delete removes m[outer][inner], and also m[outer] if that is then empty.
func Delete[Outer, Inner comparable, V any, M ~map[Inner]V](m map[Outer]M, outer Outer, inner Inner) {
	delete(m[outer], inner)
	if len(m[outer]) == 0 {
		delete(m, outer)
	}
}
