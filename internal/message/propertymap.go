package message

import (
	"bytes"
	"strconv"
)

// PropertyMap holds the properties of a record that the broker rewrites, such as a delayed, retried
// or half message. It encodes them in the iteration order of a Java HashMap with 128 initial
// buckets, so its output matches MessageDecoder.messageProperties2String of 5.x.
//
// The zero value is empty. A map is reusable and aliases the names and values given to it.
type PropertyMap struct {
	entries []mapEntry
	buckets []int32 // 1 + the first entry of a bucket; 0: none
	live    int     // entries that are not deleted
	shift   uint    // log2 of len(buckets)
	// index finds entries once there are more than smallPropertyCount, because a client can choose
	// names that share a bucket.
	index map[string]int
}

type mapEntry struct {
	name, value []byte
	hash        uint32 // see spread
	next        int32  // 1 + the next entry of the bucket
	last        int32  // in the first entry of a bucket: the last one
	deleted     bool
}

const javaMapBucketsLog2 = 7 // new HashMap<>(128)

// Reset empties the map.
func (m *PropertyMap) Reset() {
	clear(m.entries)
	m.entries = m.entries[:0]
	m.live = 0
	m.index = nil
	if m.shift != javaMapBucketsLog2 {
		m.shift = javaMapBucketsLog2
		m.buckets = make([]int32, 1<<javaMapBucketsLog2)
		return
	}
	clear(m.buckets)
}

// Parse replaces the contents of m with the properties in text, which m then aliases.
//
// hot: 0 allocs once the map has grown, for up to smallPropertyCount properties.
func (m *PropertyMap) Parse(text []byte) {
	m.Reset()
	m.Add(text)
}

// Add sets each property in text.
func (m *PropertyMap) Add(text []byte) {
	it := Properties(text)
	for {
		name, value, ok := it.Next()
		if !ok {
			return
		}
		m.Set(name, value)
	}
}

// Set adds or replaces a property. m aliases name and value.
//
// hot: 0 allocs once the map has grown, for up to smallPropertyCount properties.
func (m *PropertyMap) Set(name, value []byte) {
	if len(m.buckets) == 0 {
		m.Reset()
	}
	if e := m.find(name); e != nil {
		e.value = value
		return
	}
	m.entries = append(m.entries, mapEntry{name: name, value: value, hash: spread(name)})
	m.link(len(m.entries) - 1)
	if m.index != nil {
		m.index[string(name)] = len(m.entries) - 1
	} else if len(m.entries) > smallPropertyCount {
		m.index = make(map[string]int)
		for i := range m.entries {
			m.index[string(m.entries[i].name)] = i
		}
	}
	m.live++
	if m.live > len(m.buckets)*3/4 {
		m.grow()
	}
}

// Get returns the value of a property, or nil.
//
// hot: 0 allocs.
func (m *PropertyMap) Get(name string) []byte {
	if e := m.find([]byte(name)); e != nil {
		return e.value
	}
	return nil
}

// Delete removes a property.
func (m *PropertyMap) Delete(name string) {
	if e := m.find([]byte(name)); e != nil {
		e.deleted = true
		m.live--
	}
}

// AppendTo appends the encoded properties to dst, including the final separator.
//
// hot: 0 allocs when dst has capacity.
func (m *PropertyMap) AppendTo(dst []byte) []byte {
	for _, at := range m.buckets {
		for at != 0 {
			e := &m.entries[at-1]
			if !e.deleted {
				dst = AppendProperty(dst, e.name, e.value)
			}
			at = e.next
		}
	}
	return dst
}

func (m *PropertyMap) find(name []byte) *mapEntry {
	if len(m.buckets) == 0 {
		return nil
	}
	if m.index != nil {
		if i, ok := m.index[string(name)]; ok && !m.entries[i].deleted {
			return &m.entries[i]
		}
		return nil
	}
	for at := m.buckets[spread(name)&m.mask()]; at != 0; at = m.entries[at-1].next {
		if e := &m.entries[at-1]; !e.deleted && bytes.Equal(e.name, name) {
			return e
		}
	}
	return nil
}

// link appends entry i to its bucket.
func (m *PropertyMap) link(i int) {
	first := &m.buckets[m.entries[i].hash&m.mask()]
	if *first == 0 {
		*first = int32(i) + 1
	} else {
		m.entries[m.entries[*first-1].last].next = int32(i) + 1
	}
	m.entries[i].next = 0
	m.entries[*first-1].last = int32(i)
}

// grow doubles the number of buckets, preserving relative order like HashMap.resize.
func (m *PropertyMap) grow() {
	m.shift++
	m.buckets = make([]int32, 1<<m.shift)
	for i := range m.entries {
		m.link(i)
	}
}

func (m *PropertyMap) mask() uint32 { return uint32(len(m.buckets) - 1) }

// spread is HashMap.hash of a name.
func spread(name []byte) uint32 {
	h := uint32(JavaHash(name))
	return h ^ h>>16
}

// SetNumber sets a decimal property. Its value is appended to dst, which is returned and which m
// aliases.
//
// hot: 0 allocs when dst has capacity.
func (m *PropertyMap) SetNumber(name []byte, n int64, dst []byte) []byte {
	at := len(dst)
	dst = strconv.AppendInt(dst, n, 10)
	m.Set(name, dst[at:len(dst):len(dst)])
	return dst
}

var nameRealTopic, nameRealQueueID = []byte(PropertyRealTopic), []byte(PropertyRealQueueID)

// SetDestination sets REAL_TOPIC and REAL_QID, which say where a delayed, timer or half message
// goes later. m aliases topic and the returned extension of dst.
//
// hot: 0 allocs when dst has capacity.
func (m *PropertyMap) SetDestination(topic []byte, id QueueID, dst []byte) []byte {
	m.Set(nameRealTopic, topic)
	return m.SetNumber(nameRealQueueID, int64(id), dst)
}
