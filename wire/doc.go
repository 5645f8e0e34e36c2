// Package wire encodes and decodes RocketMQ's Remoting protocol, versions 4.9.x and 5.x: frames,
// both header encodings, request and response codes, typed headers and JSON bodies.
//
// It does no I/O; package client provides connections. Functions are safe for concurrent use, but a
// [Decoder], the [Command] it fills and their iterators belong to one goroutine.
//
// # Frame layout
//
//	offset  size  type    content
//	0       4     int32   L = bytes that follow this field = 4 + H + B, 4 … FrameLengthMax
//	4       1     uint8   Encoding of the header: 0 JSON, 1 binary
//	5       3     uint24  H = header length in bytes
//	8       H     bytes   header
//	8+H     B     bytes   body, B = L - 4 - H
//
// Decoder.Decode takes a frame without its length field, so from offset 4 on. Mirrors NettyDecoder,
// NettyEncoder and RemotingCommand.
//
// # Binary header (RocketMQSerializable)
//
//	size  type    content
//	2     int16   code
//	1     uint8   Language
//	2     int16   version
//	4     int32   opaque
//	4     int32   flag: bit 0 response, bit 1 one-way
//	4     int32   remark length n, 0 = no remark
//	n     UTF-8   remark
//	4     int32   bytes of all ext entries m, 0 = no ext fields
//	m             entries: int16 key length, key, int32 value length, value
//
// # JSON header (RemotingSerializable)
//
// An object with the keys code, extFields (string values), flag, language, opaque, remark,
// serializeTypeCurrentRPC, version; written in this order without white space, null values left
// out.
//
// # Ownership
//
// The slices in a Command, its iterators, SendMessageHeader and PullMessageHeader alias the frame
// or the Decoder's scratch memory. They are valid until the frame is modified or the Decoder is
// used again. DecodeHeader and DecodeBody make copies.
package wire
