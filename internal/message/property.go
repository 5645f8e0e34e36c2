package message

import "bytes"

// Separators of the properties text: name 0x01 value 0x02 name 0x01 value 0x02 …
// (MessageDecoder.NAME_VALUE_SEPARATOR and PROPERTY_SEPARATOR). There is no escaping. The last 0x02
// is optional: 5.x and Go write it, 4.9.4 does not.
const (
	NameValueSeparator = 0x01
	PropertySeparator  = 0x02
)

// PropertyIter iterates over encoded properties in stored order. Like
// MessageDecoder.string2messageProperties, it splits each entry at the first 0x01 and skips entries
// that lack a separator, name or value. It yields duplicates; callers should let the last one win.
type PropertyIter struct{ rest []byte }

// Properties returns an iterator over text. The iterator and its results alias text.
func Properties(text []byte) PropertyIter { return PropertyIter{rest: text} }

// Next yields the next property; both slices alias the text.
//
// hot: 0 allocs.
func (it *PropertyIter) Next() (name, value []byte, ok bool) {
	for len(it.rest) > 0 {
		end := entryEnd(it.rest, 0)
		entry := it.rest[:end:end]
		it.rest = it.rest[min(end+1, len(it.rest)):]
		if at := bytes.IndexByte(entry, NameValueSeparator); at > 0 && at+1 < len(entry) {
			return entry[:at:at], entry[at+1:], true
		}
	}
	return nil, nil, false
}

// All yields the remaining names and values, for a range loop. Both slices alias the text.
func (it PropertyIter) All(yield func(name, value []byte) bool) {
	for {
		name, value, ok := it.Next()
		if !ok || !yield(name, value) {
			return
		}
	}
}

// GetProperty returns the value of the last property with the given name. The value aliases text
// and is never empty.
//
// hot: 0 allocs.
func GetProperty(text []byte, name string) (value []byte, ok bool) {
	for it := Properties(text); ; {
		n, v, more := it.Next()
		if !more {
			return value, ok
		}
		if string(n) == name {
			value, ok = v, true
		}
	}
}

// AppendProperty appends one property with both separators to dst. An empty value is written but no
// reader returns it.
//
// hot: 0 allocs when dst has capacity.
func AppendProperty[N, V ~string | ~[]byte](dst []byte, name N, value V) []byte {
	dst = append(dst, name...)
	dst = append(dst, NameValueSeparator)
	dst = append(dst, value...)
	return append(dst, PropertySeparator)
}

// AppendPropertiesWithout appends text to dst as a 5.x broker would re-encode it, and drops the
// named properties. Malformed entries are dropped too, the last value of each name wins and every
// entry ends in 0x02. Unlike in Java, names keep the order of their first occurrence. dst must not
// overlap text. To replace a property, drop it and call AppendProperty.
//
// hot: 0 allocs when dst has capacity and text has up to smallPropertyCount entries.
func AppendPropertiesWithout(dst, text []byte, drop ...string) []byte {
	type property struct{ name, value []byte }
	var small [smallPropertyCount]property
	kept := small[:0]
	var index map[string]int // nil until the small array is full
	it := Properties(text)
next:
	for {
		name, value, ok := it.Next()
		if !ok {
			break
		}
		for _, d := range drop {
			if string(name) == d {
				continue next
			}
		}
		if index == nil {
			for i := range kept {
				if bytes.Equal(kept[i].name, name) {
					kept[i].value = value
					continue next
				}
			}
			if len(kept) == len(small) {
				index = make(map[string]int, 2*len(small))
				for i := range kept {
					index[string(kept[i].name)] = i
				}
			}
		}
		if index != nil {
			if i, found := index[string(name)]; found {
				kept[i].value = value
				continue
			}
			index[string(name)] = len(kept)
		}
		kept = append(kept, property{name, value})
	}
	for i := range kept {
		dst = AppendProperty(dst, kept[i].name, kept[i].value)
	}
	return dst
}

// CompactionKey returns the key by which a compaction topic keeps a message with these properties,
// or nil if it has none. It aliases them.
//
// hot: 0 allocs.
func CompactionKey(properties []byte) []byte {
	key, _ := GetProperty(properties, PropertyKeys)
	if len(bytes.TrimSpace(key)) == 0 {
		return nil
	}
	return key
}

// HasKey reports whether key is one of the keys in the property KEYS.
func HasKey(properties []byte, key string) bool {
	keys, _ := GetProperty(properties, PropertyKeys)
	for one := range bytes.SplitSeq(keys, []byte(" ")) {
		if string(one) == key {
			return true
		}
	}
	return false
}
