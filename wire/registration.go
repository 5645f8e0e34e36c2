package wire

import (
	"bytes"
	"compress/zlib"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"

	"peregrine/internal/message"
)

// RegisterBrokerBody is the body of REGISTER_BROKER (body.RegisterBrokerBody). It has two forms on
// the wire: JSON, and, when the header says compressed, a zlib stream of
//
//	int32 length + DataVersion as JSON
//	int32 count n, then n × (int32 length + "name readQueues writeQueues perm filterType[ attributes as JSON]")
//	int32 length + filter server list as JSON
//	brokers from VersionV5 on: int32 count m, then m × (int32 length + queue mapping as JSON)
//
// The compressed form has neither order nor topicSysFlag nor mappingDataVersion.
type RegisterBrokerBody struct {
	FilterServerList            []string                    `json:"filterServerList"`
	TopicConfigSerializeWrapper TopicConfigSerializeWrapper `json:"topicConfigSerializeWrapper"`
}

// RegistrationCRC returns the bodyCrc32 of an encoded registration body.
func RegistrationCRC(body []byte) int32 { return int32(message.BodyCRC(body)) }

// DecodeRegistration decodes a registration body. compressed comes from the request header. A
// compressed body may inflate to inflatedMax bytes, and hold topicsMax topics and as many queue
// mappings. Errors match ErrBody; see limits.go for the size limits. The result does not alias
// body.
func DecodeRegistration(body []byte, compressed bool, inflatedMax int64, topicsMax int) (*RegisterBrokerBody, error) {
	var r RegisterBrokerBody
	if !compressed {
		if len(body) == 0 {
			return &r, nil
		}
		if err := DecodeBody(body, &r); err != nil {
			return nil, err
		}
		return &r, nil
	}
	stream, err := zlib.NewReader(bytes.NewReader(body))
	if err != nil {
		return nil, bodyError("registration: %v", err)
	}
	size := min(registrationRatioMax*int64(len(body)), inflatedMax, RegistrationBytesMax)
	p := packedReader{limited: io.LimitedReader{R: stream, N: size}, itemsMax: min(topicsMax, RegistrationItemsMax)}
	if err := p.registration(&r); err != nil {
		return nil, bodyError("registration: %v", err)
	}
	return &r, nil
}

var errPacked = errors.New("the broker's compressed list of topics has an invalid length, count or topic entry")

// packedReader reads the compressed form incrementally, so a declared length alone allocates
// nothing.
type packedReader struct {
	limited  io.LimitedReader
	piece    bytes.Buffer
	itemsMax int
}

func (p *packedReader) int32() (int, error) {
	var raw [4]byte
	if _, err := io.ReadFull(&p.limited, raw[:]); err != nil {
		return 0, err
	}
	n := int32(binary.BigEndian.Uint32(raw[:]))
	if n < 0 {
		return 0, errPacked
	}
	return int(n), nil
}

// text reads a length-prefixed string, which is valid until the next call.
func (p *packedReader) text() ([]byte, error) {
	n, err := p.int32()
	if err != nil {
		return nil, err
	}
	if n > RegistrationTextBytesMax {
		return nil, errPacked
	}
	p.piece.Reset()
	if _, err := io.CopyN(&p.piece, &p.limited, int64(n)); err != nil {
		return nil, errPacked
	}
	if bytes.Contains(p.piece.Bytes(), []byte(`"$ref"`)) {
		// Reject references. No broker writes "$ref" here, and a hostile sender could multiply the
		// expansion of references with the expansion by zlib.
		return nil, errPacked
	}
	return p.piece.Bytes(), nil
}

func (p *packedReader) registration(r *RegisterBrokerBody) error {
	wrapper := &r.TopicConfigSerializeWrapper
	text, err := p.text()
	if err != nil {
		return err
	}
	if err := DecodeBody(text, &wrapper.DataVersion); err != nil {
		return err
	}
	n, err := p.int32()
	if err != nil {
		return errPacked
	}
	if n > p.itemsMax {
		return fmt.Errorf("the broker has %d topics, but the name server has room for at most %d", n, p.itemsMax)
	}
	wrapper.TopicConfigTable = make(map[string]TopicConfig)
	for range n {
		if text, err = p.text(); err != nil {
			return err
		}
		topic, ok := parsePackedTopic(string(text))
		if !ok {
			return errPacked
		}
		wrapper.TopicConfigTable[topic.TopicName] = topic
	}
	if text, err = p.text(); err != nil {
		return err
	}
	var filters struct {
		List []string `json:"list"`
	}
	if len(text) > 0 {
		list := append(append([]byte(`{"list":`), text...), '}')
		if err := DecodeBody(list, &filters); err != nil {
			return err
		}
	}
	r.FilterServerList = filters.List
	if n, err = p.int32(); err == io.EOF {
		return nil // 4.9 brokers send no mappings
	}
	if err != nil || n > p.itemsMax {
		return errPacked
	}
	return p.mappings(n, wrapper)
}

// mappings reads n queue mappings and stores them by topic.
func (p *packedReader) mappings(n int, wrapper *TopicConfigSerializeWrapper) error {
	wrapper.TopicQueueMappingInfoMap = make(map[string]QueueMapping)
	for range n {
		text, err := p.text()
		if err != nil {
			return err
		}
		var mapping QueueMapping
		if err := DecodeBody(text, &mapping); err != nil {
			return err
		}
		wrapper.TopicQueueMappingInfoMap[mapping.Topic] = mapping.Info()
	}
	return nil
}

// parsePackedTopic mirrors TopicConfig.decode.
func parsePackedTopic(text string) (t TopicConfig, ok bool) {
	t.setDefaults()
	parts := strings.SplitN(text, " ", 6)
	if len(parts) < 5 || parts[0] == "" {
		return t, false
	}
	t.TopicName = parts[0]
	t.TopicFilterType = parts[4]
	for i, dst := range []*int32{&t.ReadQueueNums, &t.WriteQueueNums, &t.Perm} {
		n, ok := parseInt32([]byte(parts[1+i]))
		if !ok {
			return t, false
		}
		*dst = n
	}
	if len(parts) == 6 && parts[5] != "" {
		var wrapped struct {
			Attributes map[string]string `json:"attributes"`
		}
		if DecodeBody([]byte(`{"attributes":`+parts[5]+`}`), &wrapped) != nil {
			return t, false
		}
		t.Attributes = wrapped.Attributes
	}
	return t, true
}

// AppendRegistration appends the encoded registration to dst. version is that of the registering
// broker; below VersionV5 the compressed form omits queue mappings.
func AppendRegistration(dst []byte, r *RegisterBrokerBody, compressed bool, version int32) []byte {
	if !compressed {
		return AppendBody(dst, r)
	}
	wrapper := &r.TopicConfigSerializeWrapper
	be := binary.BigEndian
	text := func(raw, piece []byte) []byte { return append(be.AppendUint32(raw, uint32(len(piece))), piece...) }
	raw := text(nil, EncodeBody(wrapper.DataVersion))
	raw = be.AppendUint32(raw, uint32(len(wrapper.TopicConfigTable)))
	var piece []byte
	for name, topic := range wrapper.TopicConfigTable {
		piece = fmt.Appendf(piece[:0], "%s %d %d %d %s", name, topic.ReadQueueNums, topic.WriteQueueNums, topic.Perm, topic.TopicFilterType)
		if len(topic.Attributes) > 0 {
			piece = append(piece, ' ')
			piece = AppendBody(piece, topic.Attributes)
		}
		raw = text(raw, piece)
	}
	raw = text(raw, EncodeBody(r.FilterServerList))
	if version >= VersionV5 {
		raw = be.AppendUint32(raw, uint32(len(wrapper.TopicQueueMappingInfoMap)))
		for _, mapping := range wrapper.TopicQueueMappingInfoMap {
			raw = text(raw, EncodeBody(mapping))
		}
	}
	packed := bytes.NewBuffer(dst)
	// Writes to a bytes.Buffer cannot fail.
	z, _ := zlib.NewWriterLevel(packed, zlib.BestCompression)
	z.Write(raw)
	z.Close()
	return packed.Bytes()
}
