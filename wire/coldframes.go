package wire

// Flags of a frame.
const (
	FlagResponse = flagResponse
	FlagOneway   = flagOneway
)

// AppendResponse appends a response frame to dst. header is nil, or a struct (or pointer to one)
// with `wire` tags; see DecodeHeader. body is copied. A response larger than MaxFrameSize would
// break the connection, so it is replaced by SYSTEM_ERROR.
func AppendResponse(dst []byte, enc Encoding, opaque int32, code ResponseCode, remark string, header any, body []byte) []byte {
	begin := len(dst)
	dst = AppendResponseHeader(dst, enc, opaque, code, remark, header, len(body))
	if len(dst)-begin+len(body) > MaxFrameSize {
		w := beginFrame(dst[:begin], enc, int32(ResponseSystemError), opaque, flagResponse, Version, LanguageJava,
			"the response exceeds the maximum frame size")
		return w.finish(0)
	}
	return append(dst, body...)
}

// AppendResponseHeader is AppendResponse without the body, whose bodyLen bytes the caller must
// append. The caller must also enforce MaxFrameSize.
//
// hot: 0 allocs if dst has room and header is a pointer.
func AppendResponseHeader(dst []byte, enc Encoding, opaque int32, code ResponseCode, remark string, header any, bodyLen int) []byte {
	w := beginFrame(dst, enc, int32(code), opaque, flagResponse, Version, LanguageJava, remark)
	if header != nil {
		w.beginExt()
		w.header(header)
		w.endExt()
	}
	return w.finish(bodyLen)
}

// AppendRequest appends a request frame to dst. header and body are as for AppendResponse, and flag
// is 0 or FlagOneway. The caller must enforce MaxFrameSize.
func AppendRequest(
	dst []byte, enc Encoding, code RequestCode, opaque, flag int32, language Language, version int32, header any, body []byte,
) []byte {
	w := beginFrame(dst, enc, int32(code), opaque, flag, version, language, "")
	if header != nil {
		w.beginExt()
		w.header(header)
		w.endExt()
	}
	return append(w.finish(len(body)), body...)
}

// AppendCommand appends c to dst as a frame in c.Encoding, preserving the order of its ext fields
// (RemotingCommand.encode).
func AppendCommand(dst []byte, c *Command) []byte {
	w := beginFrame(dst, c.Encoding, c.Code, c.Opaque, c.Flag, c.Version, c.Language, string(c.Remark))
	w.hasRemark = c.Remark != nil
	if c.HasExt {
		w.beginExt()
		for it := c.ext; ; {
			key, value, more := it.Next()
			if !more {
				break
			}
			if c.Encoding == EncodingJSON {
				key = appendEscaped(nil, key) // text does not escape keys, and this key is from a peer
			}
			w.text(Borrow(key), value)
		}
		w.endExt()
	}
	return append(w.finish(len(c.Body)), c.Body...)
}
