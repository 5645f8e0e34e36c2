package requests

import "peregrine/wire"

// Response holds the fields of a send response that the generator uses.
type Response struct {
	Opaque int32
	Code   int32
	Remark []byte // aliases the frame or the decoder; only for codes other than 0
}

// ResponseReader parses responses from a connection's read buffer.
type ResponseReader struct {
	Dec wire.Decoder
	Cmd wire.Command
}

// Next parses the first frame in buf and returns its size. If the frame is incomplete, size is 0
// and need is the number of bytes required. ok is false for a request from the broker, which the
// caller skips. After an error the stream is unusable.
//
// hot: 0 allocs
func (r *ResponseReader) Next(buf []byte) (a Response, size, need int, ok bool, err error) {
	frame, n, err := wire.SplitFrame(buf)
	if err != nil {
		return Response{}, 0, 0, false, err
	}
	if frame == nil {
		return Response{}, 0, n, false, nil
	}
	// Parsing the ext fields of successful responses would dominate the generator's CPU time.
	if opaque, ok := wire.PeekSuccess(frame); ok {
		return Response{Opaque: opaque}, n, 0, true, nil
	}
	if err := r.Dec.Decode(frame, &r.Cmd); err != nil {
		return Response{}, 0, 0, false, err
	}
	if !r.Cmd.IsResponse() {
		return Response{}, n, 0, false, nil
	}
	a = Response{Opaque: r.Cmd.Opaque, Code: r.Cmd.Code}
	if a.Code != 0 {
		a.Remark = r.Cmd.Remark
	}
	return a, n, 0, true, nil
}
