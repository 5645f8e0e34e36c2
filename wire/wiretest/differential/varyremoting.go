package differential

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"peregrine/wire"
)

// object is a JSON object. Its values are strings, booleans, int64, lists of type []any or objects.
type object = map[string]any

// bodyField begins the names of the fields in a JSON body.
const bodyField = "body"

// remotingRequest is a request in a form that can be varied. It is encoded without package wire,
// whose encoder writes only valid requests.
type remotingRequest struct {
	header object // code, language and so on
	fields object // extFields
	json   object // the body, if it is JSON
	body   string
	batch  []element // the body, if it is a batch

	properties      object // of a message
	propertiesField string // the member of fields that gets their text
	rewrite         func(properties string) string

	isBinary bool
	// otherForms has further values for fields that clients fill in differently, by field and name.
	otherForms map[string]map[string]string
	// describe returns what a successful response delivers. It may be nil.
	describe func(response *wire.Command) string
}

// element is a message in a batch. Its size, magic code and CRC are redundant.
type element struct {
	sizeError, magic, crc int
	body                  string
	properties            object
}

func newRequest(code wire.RequestCode, fields object) *remotingRequest {
	return &remotingRequest{fields: fields, header: object{"code": int64(code), "language": "JAVA", "version": int64(wire.Version),
		"opaque": int64(1), "flag": int64(0), "serializeTypeCurrentRPC": "JSON", "extFields": fields}}
}

func (r *remotingRequest) encode() []byte {
	if r.propertiesField != "" {
		r.fields[r.propertiesField] = r.encodeProperties(r.properties)
	}
	be := binary.BigEndian
	body := []byte(r.body)
	if r.json != nil {
		body, _ = json.Marshal(r.json)
	}
	for _, e := range r.batch {
		properties := r.encodeProperties(e.properties)
		for _, n := range []int{22 + len(e.body) + len(properties) + e.sizeError, e.magic, e.crc, 0, len(e.body)} {
			body = be.AppendUint32(body, uint32(n))
		}
		body = be.AppendUint16(append(body, e.body...), uint16(len(properties)))
		body = append(body, properties...)
	}
	header, _ := json.Marshal(r.header)
	encoding := uint32(wire.EncodingJSON)
	if r.isBinary {
		header = r.binaryHeader()
		encoding = uint32(wire.EncodingBinary)
	}
	frame := be.AppendUint32(nil, uint32(4+len(header)+len(body)))
	frame = be.AppendUint32(frame, encoding<<24|uint32(len(header)))
	return slices.Concat(frame, header, body)
}

func (r *remotingRequest) binaryHeader() []byte {
	be := binary.BigEndian
	var fields []byte
	for _, name := range slices.Sorted(maps.Keys(r.fields)) {
		value := fmt.Sprint(r.fields[name])
		fields = append(be.AppendUint16(fields, uint16(len(name))), name...)
		fields = append(be.AppendUint32(fields, uint32(len(value))), value...)
	}
	header := append(be.AppendUint16(nil, uint16(r.header["code"].(int64))), byte(wire.LanguageJava))
	header = be.AppendUint16(header, uint16(wire.Version))
	for _, n := range []int{1, 0, 0, len(fields)} { // opaque, flag, length of the remark
		header = be.AppendUint32(header, uint32(n))
	}
	return append(header, fields...)
}

func (r *remotingRequest) encodeProperties(properties object) (text string) {
	for _, name := range slices.Sorted(maps.Keys(properties)) {
		text += fmt.Sprintf("%s\x01%v\x02", name, properties[name])
	}
	if r.rewrite != nil {
		return r.rewrite(text)
	}
	return text
}

// varier collects the variations of one request.
type varier struct{ list []variation }

func (v *varier) add(field, change string, apply func()) {
	v.list = append(v.list, variation{field, change, apply})
}

func (r *remotingRequest) variations() []variation {
	var v varier
	v.members("header.", r.header, func(name string) bool { return name != "extFields" })
	v.add("header.extFields", "name with a capital", func() { rename(r.header, "extFields", "ExtFields") })
	v.add("header.remark", "empty", func() { r.header["remark"] = "" })
	v.add("header.remark", "null", func() { r.header["remark"] = nil })
	// All requests have the same header, so one of them is enough.
	if r.header["code"] != int64(wire.RequestSendMessageV2) {
		v.list = nil
	}

	v.members("", r.fields, func(name string) bool { return name != r.propertiesField })
	for name, forms := range r.otherForms {
		for change, value := range forms {
			v.add(name, change, func() { r.fields[name] = value })
		}
	}
	if r.header["code"].(int64) < 1<<15 { // a binary header has 16 bits for the code
		r.varyBinary(&v)
	}
	if r.json != nil {
		v.members(bodyField+".", r.json, nil)
		v.add(bodyField, "names all with capitals", func() { r.json = capitalizeNames(r.json).(object) })
	}
	if r.body != "" {
		v.add("payload", "empty", func() { r.body = "" })
	}
	if r.propertiesField != "" {
		r.varyProperties(&v)
	}
	if r.batch != nil {
		r.varyBatch(&v)
	}
	return v.list
}

func (r *remotingRequest) varyBinary(v *varier) {
	v.add("encoding", "binary", func() { r.isBinary = true })
	for _, name := range slices.Sorted(maps.Keys(r.fields)) {
		if name != r.propertiesField {
			v.add(name, "empty in a binary header", func() {
				r.isBinary = true
				r.fields[name] = ""
			})
		}
	}
}

func (r *remotingRequest) varyProperties(v *varier) {
	for _, name := range slices.Sorted(maps.Keys(r.properties)) {
		v.member("properties."+name, r.properties, name)
	}
	// A property is text, so it has no other JSON types.
	v.list = slices.DeleteFunc(v.list, func(c variation) bool {
		return strings.HasPrefix(c.field, "properties.") && (c.change == "null" || c.change == "as a number" || c.change == "as a boolean")
	})
	v.add("properties", "absent", func() { r.propertiesField = "" })
	for change, rewrite := range map[string]func(string) string{
		"empty":                     func(string) string { return "" },
		"no last separator":         func(text string) string { return strings.TrimSuffix(text, "\x02") },
		"separators doubled":        func(text string) string { return strings.ReplaceAll(text, "\x02", "\x02\x02") },
		"each twice":                func(text string) string { return text + text },
		"one without a value":       func(text string) string { return "lonely\x02" + text },
		"one without a name":        func(text string) string { return "\x01nameless\x02" + text },
		"with a delay level of 0":   func(text string) string { return "DELAY\x010\x02" + text },
		"with an empty delay level": func(text string) string { return "DELAY\x01\x02" + text },
		"with TRAN_MSG false":       func(text string) string { return "TRAN_MSG\x01false\x02" + text },
	} {
		v.add("properties", change, func() { r.rewrite = rewrite })
	}
}

func (r *remotingRequest) varyBatch(v *varier) {
	each := func(field, change string, apply func(*element)) {
		v.add("element."+field, change, func() {
			for i := range r.batch {
				apply(&r.batch[i])
			}
		})
	}
	each("size", "without itself", func(e *element) { e.sizeError = -4 })
	each("size", "too large", func(e *element) { e.sizeError = 4 })
	each("size", "zero", func(e *element) { e.sizeError = -22 - len(e.body) - len(r.encodeProperties(e.properties)) })
	each("magic", "wrong", func(e *element) { e.magic = 1 })
	each("crc", "wrong", func(e *element) { e.crc = 1 })
	each("payload", "empty", func(e *element) { e.body = "" })
	for _, name := range slices.Sorted(maps.Keys(r.batch[0].properties)) {
		each("properties."+name, "absent", func(e *element) { delete(e.properties, name) })
		each("properties."+name, "empty", func(e *element) { e.properties[name] = "" })
	}
}

// members adds the variations of an object, and of all that it contains. include may be nil.
func (v *varier) members(prefix string, parent object, include func(name string) bool) {
	v.add(prefix+"unknown", "added", func() { parent["unknownField"] = "1" })
	v.add(prefix+"unknown", "added as an object", func() { parent["unknownField"] = object{"list": []any{int64(1), nil}} })
	for _, name := range slices.Sorted(maps.Keys(parent)) {
		if include != nil && !include(name) {
			continue
		}
		v.member(prefix+name, parent, name)
		value := parent[name]
		if list, ok := value.([]any); ok && len(list) > 0 {
			value = list[0]
		}
		if inner, ok := value.(object); ok {
			v.members(prefix+name+".", inner, nil)
		}
	}
}

// member adds the variations of one member of an object.
func (v *varier) member(field string, parent object, name string) {
	v.add(field, "absent", func() { delete(parent, name) })
	if other := capitalize(name); other != name {
		v.add(field, "name with a capital", func() { rename(parent, name, other) })
	}
	if other := strings.ToLower(name); other != name {
		v.add(field, "name in lower case", func() { rename(parent, name, other) })
	}
	others := otherValues(parent[name])
	for _, change := range slices.Sorted(maps.Keys(others)) {
		v.add(field, change, func() { parent[name] = others[change] })
	}
}

// ordinals are the numbers that some clients send in place of the names of Java's constants.
var ordinals = map[string]int64{"JAVA": 0, "JSON": 0, "CONSUME_PASSIVELY": 1, "CLUSTERING": 1, "CONSUME_FROM_FIRST_OFFSET": 4}

// otherValues returns what clients may send in place of a value, by the name of the change.
func otherValues(value any) object {
	others := object{"null": nil, "empty": ""}
	switch value := value.(type) {
	case string:
		maps.Copy(others, otherTexts(value))
	case int64:
		maps.Copy(others, object{"as text": fmt.Sprint(value), "with a fraction": json.Number(fmt.Sprint(value, ".0")),
			"wrong": value + 1, "negative": -1})
	case bool:
		maps.Copy(others, object{"as text": fmt.Sprint(value), "as a digit": digit(value), "wrong": !value})
	case object:
		others["empty"] = object{}
	case []any:
		others["empty"] = []any{}
		others["as empty text"] = ""
		others["each twice"] = slices.Concat(value, value)
		others["with a null"] = append(slices.Clone(value), nil)
		if n, ok := value[0].(int64); ok {
			others["as text"] = []any{fmt.Sprint(n)}
			others["wrong"] = []any{n + 1}
		}
	}
	return others
}

func otherTexts(text string) object {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil {
		// A client in a language with one type of number may write a fraction, or the name of its
		// null value.
		return object{"as a number": n, "with a fraction": text + ".0", "undefined": "undefined",
			"wrong": fmt.Sprint(n + 1), "negative": "-1"}
	}
	if text == "true" || text == "false" {
		value := text == "true"
		return object{"as a boolean": value, "as a digit": fmt.Sprint(digit(value)), "in another case": capitalize(text),
			"wrong": fmt.Sprint(!value)}
	}
	others := object{"in another case": otherCase(text), "wrong": text + "0"}
	if n, ok := ordinals[text]; ok {
		others["as an ordinal"] = n
	}
	return others
}

func digit(value bool) int64 {
	if value {
		return 1
	}
	return 0
}

func otherCase(text string) string {
	if upper := strings.ToUpper(text); upper != text {
		return upper
	}
	return strings.ToLower(text)
}

func capitalize(name string) string { return strings.ToUpper(name[:1]) + name[1:] }

func rename(parent object, name, other string) {
	parent[other] = parent[name]
	delete(parent, name)
}

// capitalizeNames returns a copy of a JSON value with the names that a client in C# would use.
func capitalizeNames(value any) any {
	switch value := value.(type) {
	case object:
		copied := object{}
		for name, member := range value {
			copied[capitalize(name)] = capitalizeNames(member)
		}
		return copied
	case []any:
		var copied []any
		for _, member := range value {
			copied = append(copied, capitalizeNames(member))
		}
		return copied
	}
	return value
}
