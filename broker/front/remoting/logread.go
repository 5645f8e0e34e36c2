package remoting

import (
	"bytes"
	"strconv"

	"peregrine/broker/front/frontend"
	"peregrine/internal/buffer"
	"peregrine/netio"
	"peregrine/wire"
)

// logRead is a request with the trait SendsLog. Its processor runs on a worker like any other, but
// only once the budget for unsent responses has room for the result, as with a pull. Otherwise each
// of hundreds of clients that do not read would get its megabyte before the first could be closed.
type logRead struct {
	controlJob
	size int // of the response's body, at most
}

func (c *conn) readLog(cmd *wire.Command, frame []byte) {
	field, _ := cmd.GetExt("maxBytes")
	size, _ := strconv.Atoi(string(field)) // the processor rejects a malformed size
	r := &logRead{size: min(max(size, 0), wire.ReadLogBytesMax)}
	r.conn = c
	r.frame = bytes.Clone(frame)
	r.to = sender{opaque: cmd.Opaque, enc: cmd.Encoding, oneway: cmd.IsOneway()}
	r.keepsResponse = true
	r.Bytes = heldPullBytes + decodedPerByte*len(frame)
	r.Lane = frontend.LaneDisk
	r.IsSizeCertain = true
	c.Read(&r.Request, r)
}

// Try implements frontend.Reader.
func (r *logRead) Try() frontend.Outcome {
	if net := r.conn.Net; net.IsBackedUp() || !net.Admit(r.size) || (r.size <= netio.LargeResponseBytes && !net.Fits(r.size)) {
		return frontend.Outcome{Next: frontend.AwaitsRoom}
	}
	return frontend.Outcome{Next: frontend.NeedsWorker, Bytes: r.size}
}

// End implements frontend.Job.
func (r *logRead) End(err *wire.Error) {
	if err != nil {
		r.controlJob.End(err)
	} else if r.response != nil && r.conn.Attach() {
		r.conn.Net.Writev([][]byte{r.response.B}, len(r.response.B))
	}
	buffer.Put(r.response)
}

// Interrupted implements frontend.Reader.
func (r *logRead) Interrupted(frontend.Step, *wire.Error) frontend.Outcome {
	return frontend.Outcome{Err: errNoRoom}
}

func (r *logRead) Hold(frontend.Step) *wire.Error { return nil }
func (r *logRead) Unpark() bool                   { return true }
func (r *logRead) Cancelling()                    {}
