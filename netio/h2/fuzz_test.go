package h2

import (
	"slices"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"

	"peregrine/netio"
)

func fuzzSeeds(f *testing.F) {
	add := func(write func(w *script)) {
		w := newScript()
		write(w)
		for _, cuts := range []string{"\x00", "\x08\x02\x1f"} {
			f.Add(w.Bytes()[len(preface):], []byte(cuts))
		}
	}
	for _, method := range []string{"Echo", "Slow", "Fail", "Refuse", "Hold", "Large", "Flow", "Meta", "Trust"} {
		add(func(w *script) {
			w.WriteSettings(window(7))
			w.call(1, method, number(3), "grpc-timeout", "3S", "content-length", "9")
			w.open(3, method, "x-mq-client-id", "id")
			w.WriteDataPadded(3, false, append(framed(nil), framed(number(70_000))...), make([]byte, 3))
			w.WriteWindowUpdate(1, 100_000)
			w.WriteWindowUpdate(0, 100_000)
			w.WriteSettings(window(100))
			w.headers(3, true, "trailer", "value")
			w.WriteRSTStream(1, http2.ErrCodeCancel)
		})
	}
	add(func(w *script) {
		for id := uint32(1); id < 12; id += 2 {
			w.open(id, "Sum")
			w.data(id, false, framed(zeros[:100_000])[:20])
		}
		w.WriteRSTStream(1, http2.ErrCodeCancel)
		w.data(3, true, nil)
	})
	add(func(w *script) {
		block := w.encode(":method", "GET", ":scheme", "http", ":path", "/")
		priority := http2.PriorityParam{Weight: 1}
		w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:1], PadLength: 2, Priority: priority})
		w.WriteContinuation(1, true, block[1:])
		w.WritePriority(1, http2.PriorityParam{StreamDep: 3})
		w.WritePing(false, [8]byte([]byte(probeOfJava)))
		w.WritePing(false, [8]byte{})
		w.WriteGoAway(0, 0, nil)
		w.data(1, true, []byte("body"))
	})
}

// FuzzConn checks that the output is valid and does not depend on how the input is split into
// reads. The test server checks that every stream is closed once and that all memory is returned.
func FuzzConn(f *testing.F) {
	fuzzSeeds(f)
	f.Fuzz(func(t *testing.T, frames, cuts []byte) {
		input := append([]byte(preface), frames[:min(len(frames), 32<<10)]...)
		set := setup{Options: Options{Streams: 4, RequireTrust: true, MessageBytes: 1 << 20}}
		set.net.Limits = netio.Limits{GatheredBytes: 1 << 30, OutboundBytes: 1 << 30}
		inBubble(t, set, func(t *testing.T, s *server) {
			whole := s.dial()
			whole.Write(input)
			synctest.Wait()
			wasSlow := s.Stats().MailPosts > 0
			split := s.dial()
			for i := 0; len(input) > 0; i++ {
				n := len(input)
				if len(cuts) > 0 && i < 300 {
					n = min(n, 1+int(cuts[i%len(cuts)]))
				}
				split.Write(input[:n])
				input = input[n:]
				synctest.Wait()
			}
			// The method Slow answers after each read, so its output does depend on them.
			if a, b := whole.received(), split.received(); !wasSlow && !slices.Equal(a, b) {
				t.Errorf("in one read:\n%q\nin several:\n%q", a, b)
			}
		})
	})
}
