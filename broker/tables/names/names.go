// Package names quotes topic and group names, and merges lists of them. All functions are pure.
package names

import "strings"

// Quote returns at most 1024 bytes of an untrusted name as valid UTF-8, for use in a remark or log.
func Quote(name string) string {
	const quotedMax = 1024
	if len(name) > quotedMax {
		return strings.ToValidUTF8(name[:quotedMax], "") + "…"
	}
	return strings.ToValidUTF8(name, "\uFFFD")
}

// LastOfEach returns a new list with one element per name: the last, at the position of the first.
func LastOfEach[T any](list []T, nameOf func(T) string) []T {
	var unique []T
	index := make(map[string]int)
	for _, e := range list {
		if i, seen := index[nameOf(e)]; seen {
			unique[i] = e
		} else {
			index[nameOf(e)] = len(unique)
			unique = append(unique, e)
		}
	}
	return unique
}
