package cluster

import (
	"peregrine/wire"
	"peregrine/wire/client"
)

// Embedded is the name server of this process. It is called directly, so that a broker needs no
// certificate or credentials to talk to itself.
type Embedded struct {
	Addr    func() string // as among the name servers' addresses
	Process func(*wire.Command) wire.Reply
}

// SetEmbedded must be called before the first request.
func (c *Client) SetEmbedded(e Embedded) { c.embedded = &e }

// call is like Client.Call.
func (e *Embedded) call(code wire.RequestCode, header, body any) error {
	const lengthBytes = 4
	var request, response wire.Command
	frame := wire.AppendRequest(nil, wire.EncodingBinary, code, 0, 0, wire.LanguageGo, wire.Version, header, nil)
	if err := new(wire.Decoder).Decode(frame[lengthBytes:], &request); err != nil {
		return err
	}
	reply := e.Process(&request)
	if err := new(wire.Decoder).Decode(wire.AppendReply(nil, request.Encoding, 0, &reply)[lengthBytes:], &response); err != nil {
		return err
	}
	if err := client.Check(code, &response); err != nil || body == nil {
		return err
	}
	return wire.DecodeBody(response.Body, body)
}
