package bench

import "peregrine/wire"

// response holds the fields of a send response that the generator uses.
type response struct {
	opaque int32
	code   int32
	remark []byte // aliases the frame or the decoder; only for codes other than 0
}

// responseReader parses responses from a connection's read buffer.
type responseReader struct {
	dec wire.Decoder
	cmd wire.Command
}

// next parses the first frame in buf and returns its size. If the frame is incomplete, size is 0
// and need is the number of bytes required. ok is false for a request from the broker, which the
// caller skips. After an error the stream is unusable.
//
// hot: 0 allocs
func (r *responseReader) next(buf []byte) (a response, size, need int, ok bool, err error) {
	frame, n, err := wire.SplitFrame(buf)
	if err != nil {
		return response{}, 0, 0, false, err
	}
	if frame == nil {
		return response{}, 0, n, false, nil
	}
	// Parsing the ext fields of successful responses would dominate the generator's CPU time.
	if opaque, ok := wire.PeekSuccess(frame); ok {
		return response{opaque: opaque}, n, 0, true, nil
	}
	if err := r.dec.Decode(frame, &r.cmd); err != nil {
		return response{}, 0, 0, false, err
	}
	if !r.cmd.IsResponse() {
		return response{}, n, 0, false, nil
	}
	a = response{opaque: r.cmd.Opaque, code: r.cmd.Code}
	if a.code != 0 {
		a.remark = r.cmd.Remark
	}
	return a, n, 0, true, nil
}
