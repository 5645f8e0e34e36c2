// Package names validates and quotes topic and group names. All functions are pure.
package names

import "strings"

// Legal reports whether s contains only the characters [%|a-zA-Z0-9_-] (TopicValidator). The caller
// must reject the empty name.
func Legal(s string) bool {
	for i := range len(s) {
		switch c := s[i]; {
		case c >= 'a' && c <= 'z', c >= 'A' && c <= 'Z', c >= '0' && c <= '9', c == '%', c == '|', c == '_', c == '-':
		default:
			return false
		}
	}
	return true
}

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
