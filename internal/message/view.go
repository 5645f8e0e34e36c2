package message

import "encoding/binary"

// View is one decoded record. Topic, Body and Properties alias the parsed bytes and are valid as
// long as those are.
type View struct {
	Size                      int32 // TOTALSIZE; with ErrBlank, the bytes left in the file
	Magic                     int32
	BodyCRC                   uint32
	QueueID                   QueueID
	Flag                      int32
	SysFlag                   int32
	QueueOffset               QueueOffset
	PhyOffset                 PhyOffset
	BornTimestamp             Millis
	StoreTimestamp            Millis
	BornHost                  Host
	StoreHost                 Host
	ReconsumeTimes            int32
	PreparedTransactionOffset PhyOffset
	Topic                     []byte
	Body                      []byte
	Properties                []byte
}

// ParseView decodes the record at the start of b into v and ignores any bytes after it. It
// validates the magic code and all lengths, but not the CRC; see CheckCRC. It mirrors
// CommitLog.checkMessageAndReturnSize.
//
// The error is ErrTornTail, ErrBlank, ErrGap, ErrNoRecord or one that matches ErrCorrupt. v.Size is
// set after ErrBlank, ErrGap and, unless b is shorter than BlankBytes, ErrTornTail. The rest of v
// is then undefined.
//
// hot: 0 allocs.
func ParseView(b []byte, v *View) error {
	if len(b) < BlankBytes {
		return ErrTornTail
	}
	be := binary.BigEndian
	v.Size = int32(be.Uint32(b))
	v.Magic = int32(be.Uint32(b[offMagic:]))
	switch v.Magic {
	case MagicV1, MagicV2:
	case MagicBlank:
		if v.Size < BlankBytes {
			return ErrBadSize
		}
		return ErrBlank
	default:
		return v.parseOther(b)
	}
	size := int(v.Size)
	if size < RecordBytesMin {
		return ErrBadSize
	}
	if size > len(b) {
		return ErrTornTail
	}
	b = b[:size]
	v.BodyCRC = be.Uint32(b[offBodyCRC:])
	v.QueueID = QueueID(be.Uint32(b[offQueueID:]))
	v.Flag = int32(be.Uint32(b[offFlag:]))
	v.QueueOffset = QueueOffset(be.Uint64(b[offQueueOffset:]))
	v.PhyOffset = PhyOffset(be.Uint64(b[offPhyOffset:]))
	v.SysFlag = int32(be.Uint32(b[offSysFlag:]))
	v.BornTimestamp = Millis(be.Uint64(b[offBornTimestamp:]))
	bornBytes, storeBytes := 4, 4
	if v.SysFlag&SysFlagBornHostV6 != 0 {
		bornBytes = 16
	}
	if v.SysFlag&SysFlagStoreHostV6 != 0 {
		storeBytes = 16
	}
	topicLenBytes := 1
	if v.Magic == MagicV2 {
		topicLenBytes = 2
	}
	// This one check bounds all reads up to the body.
	variable := size - (fixedBytes + bornBytes + 4 + storeBytes + 4 + topicLenBytes)
	if variable < 0 {
		return ErrBadSize
	}
	at := v.BornHost.get(b, offBornHost, bornBytes)
	v.StoreTimestamp = Millis(be.Uint64(b[at:]))
	at = v.StoreHost.get(b, at+8, storeBytes)
	v.ReconsumeTimes = int32(be.Uint32(b[at:]))
	v.PreparedTransactionOffset = PhyOffset(be.Uint64(b[at+4:]))
	n := int(int32(be.Uint32(b[at+12:])))
	at += 16
	if n < 0 || n > variable {
		return ErrBadLength
	}
	variable -= n
	v.Body = b[at : at+n : at+n]
	at += n
	if topicLenBytes == 2 {
		n = int(int16(be.Uint16(b[at:])))
	} else {
		n = int(int8(b[at]))
	}
	at += topicLenBytes
	if n < 0 || n > variable {
		return ErrBadLength
	}
	variable -= n
	v.Topic = b[at : at+n : at+n]
	at += n
	n = int(int16(be.Uint16(b[at:])))
	at += 2
	if n < 0 || n > variable {
		return ErrBadLength
	}
	if n != variable {
		return ErrSizeMismatch
	}
	v.Properties = b[at : at+n : at+n]
	return nil
}

// CheckCRC reports whether the body matches its CRC. An empty body always passes, as in Apache
// RocketMQ.
//
// hot: 0 allocs.
func (v *View) CheckCRC() bool {
	return len(v.Body) == 0 || BodyCRC(v.Body) == v.BodyCRC
}

// Record returns the message in a form that can be appended again: without offsets, store time,
// store host or transaction offset. Its slices alias those of v.
//
// hot: 0 allocs.
func (v *View) Record() Record {
	return Record{Topic: v.Topic, Body: v.Body, Properties: v.Properties, BodyCRC: v.BodyCRC, QueueID: v.QueueID,
		Flag: v.Flag, SysFlag: v.SysFlag,
		ReconsumeTimes: v.ReconsumeTimes, BornTimestamp: v.BornTimestamp, BornHost: v.BornHost}
}

// StoredRecord is Record with the offsets, the store time and the store host, for a changed copy
// that is sent to a client in place of the stored record.
func (v *View) StoredRecord() Record {
	record := v.Record()
	record.QueueOffset = v.QueueOffset
	record.PhyOffset = v.PhyOffset
	record.StoreTimestamp = v.StoreTimestamp
	record.StoreHost = v.StoreHost
	record.PreparedTransactionOffset = v.PreparedTransactionOffset
	return record
}

// TagsCode returns the hash of the TAGS property, TagsCodeFiller or TagsCodeAny.
//
// hot: 0 allocs.
func (v *View) TagsCode() TagsCode {
	if v.IsFiller() {
		return TagsCodeFiller
	}
	tags := findTags(v.Properties)
	if len(tags) == 0 && v.IsBatch() {
		return TagsCodeAny
	}
	return TagsCodeOf(tags)
}
