package message

import "encoding/binary"

// Offsets of the fields that precede the variable-length hosts.
const (
	offMagic         = 4
	offBodyCRC       = 8
	offQueueID       = 12
	offFlag          = 16
	offQueueOffset   = 20
	offPhyOffset     = 28
	offSysFlag       = 36
	offBornTimestamp = 40
	offBornHost      = 48
	// fixedBytes is everything but hosts, body, topic, properties and the topic's length field.
	fixedBytes = RecordBytesMin - 8 - 8 - 1
)

// Record is one message to be encoded. All slices are borrowed until the call that takes the Record
// returns.
type Record struct {
	Topic      []byte // UTF-8, up to TopicBytesMaxV2
	Body       []byte // as sent
	Properties []byte // properties text, see AppendProperty
	// PropertiesSuffix is stored directly after Properties, which lets the broker add entries
	// without concatenating. Properties must then be empty or end in 0x02. Their combined size is
	// limited to PropertiesBytesMax.
	PropertiesSuffix []byte

	BodyCRC                   uint32 // BodyCRC(Body), computed by the caller outside of any lock
	QueueID                   QueueID
	Flag                      int32
	SysFlag                   int32 // the two IPv6 bits are ignored and derived from the hosts
	ReconsumeTimes            int32
	PropertyCRC               bool // end in a checksum of the record, in place of any among the properties
	QueueOffset               QueueOffset
	PhyOffset                 PhyOffset
	BornTimestamp             Millis
	StoreTimestamp            Millis
	BornHost                  Host
	StoreHost                 Host
	PreparedTransactionOffset PhyOffset
}

// needsV2 reports whether the topic is too long for a V1 record. Apache RocketMQ counts UTF-16
// units; counting bytes is equivalent for valid (ASCII) topics and cannot overflow the field.
func (r *Record) needsV2() bool { return len(r.Topic) > TopicBytesMaxV1 }

// Terminate adds a separator to properties whose end a reader would take for corruption: a zero
// byte looks like a torn write, and a checksum copied from another record does not match this one.
// The properties decode as before.
//
// hot: 0 allocs.
func (r *Record) Terminate() {
	if p := r.Properties; len(r.PropertiesSuffix) == 0 && len(p) > 0 && (p[len(p)-1] == 0 || endsInCRCName(p, PropertyCRCBytes)) {
		r.PropertiesSuffix = separators[:1:1]
		// With a single separator, the properties would end like a checksum property and be
		// mistaken for one. So append two separators.
		if endsInCRCName(p, PropertyCRCBytes-1) {
			r.PropertiesSuffix = separators
		}
	}
}

var separators = []byte{PropertySeparator, PropertySeparator}

// PropertiesSize returns the length of the properties as EncodeTo writes them.
//
// hot: 0 allocs.
func (r *Record) PropertiesSize() int {
	if r.PropertyCRC {
		return r.copyProperties(nil) + PropertyCRCBytes
	}
	return len(r.Properties) + len(r.PropertiesSuffix)
}

// Size returns the number of bytes that EncodeTo writes.
//
// hot: 0 allocs.
func (r *Record) Size() int { return r.sizeWithoutProperties() + r.PropertiesSize() }

func (r *Record) sizeWithoutProperties() int {
	n := fixedBytes + r.BornHost.Size() + r.StoreHost.Size() + 1 + len(r.Body) + len(r.Topic)
	if r.needsV2() {
		n++
	}
	return n
}

// EncodeTo writes the record to dst, which must hold Size bytes, and returns its size. It panics if
// the topic or properties overflow their length fields, so callers must validate them first. It
// mirrors MessageExtEncoder.encode of 5.x.
//
// hot: 0 allocs.
func (r *Record) EncodeTo(dst []byte) int {
	propertiesLen := r.PropertiesSize()
	size := r.sizeWithoutProperties() + propertiesLen
	dst = dst[:size]
	if propertiesLen > PropertiesBytesMax || len(r.Topic) > TopicBytesMaxV2 {
		panic("BUG: message: topic or properties longer than the record layout allows")
	}
	magic := MagicV1
	if r.needsV2() {
		magic = MagicV2
	}
	sysFlag := r.SysFlag &^ (SysFlagBornHostV6 | SysFlagStoreHostV6)
	if r.BornHost.IPLen == 16 {
		sysFlag |= SysFlagBornHostV6
	}
	if r.StoreHost.IPLen == 16 {
		sysFlag |= SysFlagStoreHostV6
	}
	be := binary.BigEndian
	be.PutUint32(dst[offMagic:], uint32(magic))
	be.PutUint32(dst[offBodyCRC:], r.BodyCRC)
	be.PutUint32(dst[offQueueID:], uint32(r.QueueID))
	be.PutUint32(dst[offFlag:], uint32(r.Flag))
	be.PutUint64(dst[offQueueOffset:], uint64(r.QueueOffset))
	be.PutUint64(dst[offPhyOffset:], uint64(r.PhyOffset))
	be.PutUint32(dst[offSysFlag:], uint32(sysFlag))
	be.PutUint64(dst[offBornTimestamp:], uint64(r.BornTimestamp))
	at := r.BornHost.put(dst, offBornHost)
	be.PutUint64(dst[at:], uint64(r.StoreTimestamp))
	at = r.StoreHost.put(dst, at+8)
	be.PutUint32(dst[at:], uint32(r.ReconsumeTimes))
	be.PutUint64(dst[at+4:], uint64(r.PreparedTransactionOffset))
	be.PutUint32(dst[at+12:], uint32(len(r.Body)))
	at += 16
	at += copy(dst[at:], r.Body)
	if magic == MagicV2 {
		be.PutUint16(dst[at:], uint16(len(r.Topic)))
		at += 2
	} else {
		dst[at] = byte(len(r.Topic))
		at++
	}
	at += copy(dst[at:], r.Topic)
	be.PutUint16(dst[at:], uint16(propertiesLen))
	at += 2
	if r.PropertyCRC {
		at += r.copyProperties(dst[at:]) + PropertyCRCBytes
		putPropertyCRC(dst)
	} else {
		at += copy(dst[at:], r.Properties)
		at += copy(dst[at:], r.PropertiesSuffix)
	}
	// Write the size last, so that a process killed while writing to the mapping leaves size 0 and
	// hence no record. The body CRC would not detect missing properties.
	be.PutUint32(dst, uint32(size))
	return at
}

// SetQueueOffset changes the queue offset in v and in record, the bytes from which v was parsed.
func (v *View) SetQueueOffset(record []byte, offset QueueOffset) {
	v.QueueOffset = offset
	binary.BigEndian.PutUint64(record[offQueueOffset:], uint64(offset))
	if v.HasPropertyCRC() {
		putPropertyCRC(record[:v.Size])
	}
}

// Encode returns the record in a new buffer; see EncodeTo.
func (r *Record) Encode() []byte {
	encoded := make([]byte, r.Size())
	r.EncodeTo(encoded)
	return encoded
}
