package wire

import "encoding/binary"

// Encoding is a header's serialization format
// (org.apache.rocketmq.remoting.protocol.SerializeType). A response uses the encoding of its
// request.
type Encoding uint8

// Encodings, with their codes on the wire.
const (
	EncodingJSON   Encoding = 0
	EncodingBinary Encoding = 1
)

// String returns RocketMQ's name for the encoding.
func (e Encoding) String() string {
	if e == EncodingBinary {
		return "ROCKETMQ"
	}
	return "JSON"
}

// Version is the protocol version that peregrine sends: 5.5.0 (MQVersion).
const Version int32 = 513

// Peer versions that introduced protocol features.
const (
	VersionResetOffsetPush  int32 = 28  // clients accept RESET_CONSUMER_CLIENT_OFFSET
	VersionMaxReconsume     int32 = 121 // maxReconsumeTimes of a request overrides the group's
	VersionStandardJSON     int32 = 401 // routes have quoted integer keys
	VersionV5               int32 = 413 // compressed registrations include queue mappings; see also MisreadsRejection
	VersionCorrectsOffsets  int32 = 473 // broadcasting Java consumers store an offset that the broker corrects
	VersionGoAwayAfter      int32 = 475 // later clients understand GO_AWAY
	flagResponse            int32 = 1
	flagOneway              int32 = 2
	serializeTypeKey              = "serializeTypeCurrentRPC"
	binaryHeaderFixedLength       = 21
)

// Command is a decoded frame (RemotingCommand) and can be reused. See the package documentation for
// the lifetime of its slices.
type Command struct {
	Encoding Encoding
	Language Language
	// HasExt is set if extFields was present, even if empty. Binary headers treat empty as absent.
	HasExt  bool
	Code    int32
	Version int32
	Opaque  int32
	Flag    int32
	Remark  []byte // nil when absent
	Body    []byte // never nil after Decode
	ext     ExtIter
	send    *SendMessageHeader // ext.letters in decoded form, or nil
}

// extEntry is one ext field, unescaped.
type extEntry struct{ key, value []byte }

// IsResponse reports whether c is a response.
func (c *Command) IsResponse() bool { return c.Flag&flagResponse != 0 }

// Misreading says how a client would mistake the failure of a request for an answer, and would then
// skip messages.
type Misreading uint8

const (
	// MisreadsNothing means that the client can be told of a failure.
	MisreadsNothing Misreading = iota
	// MisreadsRejection means that the client tries again only after a timeout. There are two
	// cases:
	//
	//   - rocketmq-client-go v2 takes any response to a send-back for a success, and commits past
	//     the message (pushConsumer.sendMessageBack).
	//   - The Java client before 5.0 takes any rejection of an offset query to mean that the group
	//     has no offset (RemoteBrokerOffsetStore.readOffset). By default it then starts at the end
	//     of the queue, and so skips the group's backlog.
	MisreadsRejection
	// MisreadsAnyFailure is for an offset query of the C++ client, which the Python package
	// rocketmq wraps, and of the Node client. These clients skip the backlog after a rejection, and
	// also after a timeout of 5 s.
	MisreadsAnyFailure
)

// OffsetUnavailable is the C++ client's own value for a consumer offset that it could not read. If
// a query returns this offset, the client leaves the queue alone, and asks again at its next
// rebalance (RebalancePush::computePullFromWhere). So does the Node client.
const OffsetUnavailable = -2

// Misreading returns how the client that has sent c would take a failure of c.
//
// hot: 0 allocs.
func (c *Command) Misreading() Misreading {
	isOffsetQuery := RequestCode(c.Code) == RequestQueryConsumerOffset && !c.IsResponse()
	switch {
	case isOffsetQuery && (c.Language == LanguageCPP || c.isFromNodeClient()):
		return MisreadsAnyFailure
	case isOffsetQuery && c.Version < VersionV5, RequestCode(c.Code) == RequestConsumerSendMsgBack && c.IsFromGoClient():
		return MisreadsRejection
	}
	return MisreadsNothing
}

// ForNow returns the code with which to reject a request that may succeed later. That is usual,
// unless the client would misread a rejection. It is then a code that Avoid replaces.
func (m Misreading) ForNow(usual ResponseCode) ResponseCode {
	if m == MisreadsNothing || usual.IsTemporary() {
		return usual
	}
	return ResponseServiceNotAvailable
}

// Avoid returns reply, unless reply is a temporary rejection that the client would misread. It then
// returns what makes that client try again, which may be no response at all.
func (m Misreading) Avoid(reply Reply) *Reply {
	if m != MisreadsNothing && reply.Code.IsTemporary() {
		reply = Reply{None: m == MisreadsRejection, Remark: reply.Remark, Header: OffsetResponseHeader{Offset: OffsetUnavailable}}
	}
	return &reply
}

// IsFromGoClient reports whether c comes from rocketmq-client-go. Our own Go client has our
// Version.
func (c *Command) IsFromGoClient() bool { return c.Language == LanguageGo && c.Version != Version }

// isFromNodeClient reports whether c comes from ali-ons. That client calls itself Java, so only its
// version, which is from before 4.0, tells it from the Java client.
func (c *Command) isFromNodeClient() bool {
	const version = 121
	return c.Language == LanguageJava && c.Version == version
}

// MayCommitForTool reports whether a commit of an offset can come from an administrator's tool,
// which waits for the response. Java's consumers do not wait, but those of Go and C++ do. The Node
// client does not wait, but never sets the one-way flag.
func (c *Command) MayCommitForTool() bool {
	isJava := c.Language == LanguageJava && !c.isFromNodeClient()
	isOurs := c.Language == LanguageGo && c.Version == Version
	return !c.IsOneway() && (isJava || isOurs)
}

// IsTemporary reports whether a code refuses a request that may succeed later. Some clients must
// not get such a code; see Misreading.
func (c ResponseCode) IsTemporary() bool {
	return c == ResponseSystemBusy || c == ResponseServiceNotAvailable || c == ResponseSlaveNotAvailable
}

// IsOneway reports whether c is a request that must get no response, even on error.
func (c *Command) IsOneway() bool { return c.Flag&flagOneway != 0 && !c.IsResponse() }

// Send returns the send header if Decode has already parsed it, which it does for binary headers
// with one-letter keys. If it returns nil, use SendMessageHeader.DecodeV1 or DecodeV2. The header
// is valid as long as the slices of c.
func (c *Command) Send() *SendMessageHeader { return c.send }

// ExtIter iterates over ext fields in frame order. It yields duplicates; callers should let the
// last one win.
type ExtIter struct {
	table   []extEntry
	letters []byte // alternative to table: validated binary entries with one-letter keys
}

// Ext returns an iterator over the ext fields.
func (c *Command) Ext() ExtIter { return c.ext }

// Next returns the next field. JSON numbers and booleans are returned as their source text, and
// nulls are skipped.
//
// hot: 0 allocs.
func (it *ExtIter) Next() (key, value []byte, ok bool) {
	if h := it.letters; len(h) > 0 {
		end := 7 + int(binary.BigEndian.Uint32(h[3:]))
		it.letters = h[end:]
		return h[2:3:3], h[7:end:end], true
	}
	if len(it.table) == 0 {
		return nil, nil, false
	}
	e := &it.table[0]
	it.table = it.table[1:]
	return e.key, e.value, true
}

// ExtTable gives access to ext fields by their position in the frame.
type ExtTable []extEntry

// ExtTable returns the ext fields. It is empty if Send is not nil, and so no key is longer than one
// letter.
func (c *Command) ExtTable() ExtTable { return c.ext.table }

// Key returns the key of field i.
func (t ExtTable) Key(i int) []byte { return t[i].key }

// Value returns the value of field i.
func (t ExtTable) Value(i int) []byte { return t[i].value }

// GetExt returns the value of the named ext field.
//
// hot: 0 allocs.
func (c *Command) GetExt(name string) (value []byte, ok bool) {
	for table, i := c.ext.table, len(c.ext.table)-1; i >= 0; i-- {
		// Compare the first byte before the whole key. The keys of a send all have one letter, so
		// this saves a string comparison for each of them.
		e := &table[i]
		startsOtherwise := len(e.key) > 0 && name != "" && e.key[0] != name[0]
		if !startsOtherwise && string(e.key) == name {
			return e.value, true
		}
	}
	// Declare the iterator outside the for statement, where Go would copy it in every iteration.
	it := ExtIter{letters: c.ext.letters}
	for {
		key, v, more := it.Next()
		if !more {
			return value, ok
		}
		if string(key) == name {
			value, ok = v, true
		}
	}
}

// ExtLen returns the number of ext fields.
func (c *Command) ExtLen() (n int) {
	for it := c.ext; ; n++ {
		if _, _, more := it.Next(); !more {
			return n
		}
	}
}
