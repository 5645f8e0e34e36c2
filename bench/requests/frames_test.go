package requests

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// firstOpaque has the ten digits of every opaque that the generator uses.
const firstOpaque = 1_000_000_000

func testFrames(t testing.TB, change func(*Spec)) *Frames {
	t.Helper()
	spec := Spec{Encoding: wire.EncodingBinary, Group: "g", Topics: []string{"T"}, BrokerName: "b", Queues: 12, BodyBytes: 100,
		Batch: 1, Tags: "TagA"}
	if change != nil {
		change(&spec)
	}
	f, err := NewFrames(spec, message.Host{IP: [16]byte{127, 0, 0, 1}, IPLen: 4}, 4711, 99)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// With --key, messages share KEYS but still have distinct UNIQ_KEYs.
func TestFramesWithOneKey(t *testing.T) {
	for _, batch := range []int{1, 7} {
		f := testFrames(t, func(s *Spec) { s.Batch, s.Key = batch, "hot" })
		ids := map[string]bool{}
		check := func(properties []byte) {
			key, _ := message.GetProperty(properties, message.PropertyKeys)
			id, ok := message.GetProperty(properties, message.PropertyUniqKey)
			if string(key) != "hot" || !ok || len(id) != uniqWidth || ids[string(id)] {
				t.Fatalf("KEYS %q UNIQ_KEY %q", key, id)
			}
			ids[string(id)] = true
		}
		for i := range 100 {
			frame, _, err := wire.SplitFrame(f.Append([]byte{}, i%12, false, int32(firstOpaque+i), 1_795_984_496_940,
				Stamp{Sequence: uint64(i)}))
			if err != nil {
				t.Fatal(err)
			}
			var dec wire.Decoder
			var cmd wire.Command
			var h wire.SendMessageHeader
			if err := errors.Join(dec.Decode(frame, &cmd), h.DecodeV2(&cmd)); err != nil {
				t.Fatal(err)
			}
			if batch == 1 {
				check(h.Properties)
				continue
			}
			it := message.Batch(cmd.Body)
			for e := (message.BatchElement{}); it.Next(&e); {
				check(e.Properties)
			}
		}
		if len(ids) != 100*batch {
			t.Errorf("%d messages in batches of %d", len(ids), batch)
		}
	}
}

func TestFramesMatchJavaClient(t *testing.T) {
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		for _, batch := range []int{1, 7} {
			t.Run(fmt.Sprintf("%s batch %d", enc, batch), func(t *testing.T) {
				f := testFrames(t, func(s *Spec) { s.Encoding, s.Batch, s.Keys = enc, batch, true })
				seen := map[string]bool{}
				var dec wire.Decoder
				var cmd wire.Command
				var h wire.SendMessageHeader
				for i := range 500 {
					q, opaque, born := i%12, int32(firstOpaque+i*12345), int64(1_795_984_496_940+i/3)
					frame, size, err := wire.SplitFrame(f.Append([]byte{}, q, false, opaque, born, Stamp{}))
					if err != nil || frame == nil || size != len(frame)+4 {
						t.Fatalf("no whole frame: %d %v", size, err)
					}
					if err := dec.Decode(frame, &cmd); err != nil {
						t.Fatal(err)
					}
					if err := h.DecodeV2(&cmd); err != nil {
						t.Fatal(err)
					}
					wantCode := wire.RequestSendMessageV2
					if batch > 1 {
						wantCode = wire.RequestSendBatchMessage
					}
					if cmd.Code != int32(wantCode) || cmd.Opaque != opaque || cmd.Flag != 0 || cmd.Encoding != enc {
						t.Fatalf("code %d opaque %d flag %d", cmd.Code, cmd.Opaque, cmd.Flag)
					}
					testutil.Equal(t, "queue id", h.QueueID, int32(q))
					testutil.Equal(t, "born timestamp", h.BornTimestamp, born)
					testutil.Equal(t, "topic", string(h.Topic), "T")
					testutil.Equal(t, "broker name", string(h.BrokerName), "b")
					testutil.Equal(t, "default topic", string(h.DefaultTopic), TemplateTopic)
					testutil.Equal(t, "batch flag", h.Batch, batch > 1)
					check := func(properties []byte, names ...string) {
						var got []string
						for it := message.Properties(properties); ; {
							name, value, ok := it.Next()
							if !ok {
								break
							}
							got = append(got, string(name))
							switch string(name) {
							case message.PropertyUniqKey, message.PropertyKeys:
								if seen[string(value)] || len(value) != uniqWidth && len(value) != keyWidth ||
									bytes.ContainsAny(value, "GHIJKLMNOPQRSTUVWXYZ") {
									t.Fatalf("%s %q", name, value)
								}
								seen[string(value)] = true
							case message.PropertyWait:
								if string(value) != "true" {
									t.Fatalf("WAIT %q", value)
								}
							}
						}
						if strings.Join(got, " ") != strings.Join(names, " ") {
							t.Fatalf("properties %v, want %v", got, names)
						}
					}
					if batch == 1 {
						check(h.Properties, "KEYS", "UNIQ_KEY", "WAIT", "TAGS")
						if len(cmd.Body) != 100 {
							t.Fatalf("body of %d bytes", len(cmd.Body))
						}
						continue
					}
					check(h.Properties, "UNIQ_KEY", "WAIT")
					it, n := message.Batch(cmd.Body), 0
					var e message.BatchElement
					for it.Next(&e) {
						n++
						check(e.Properties, "KEYS", "UNIQ_KEY", "WAIT", "TAGS")
						if len(e.Body) != 100 {
							t.Fatalf("body of %d bytes", len(e.Body))
						}
					}
					if it.Err() != nil || n != batch {
						t.Fatalf("%d elements, %v", n, it.Err())
					}
				}
			})
		}
	}
}

// A patched body must remain a valid zlib stream with the right stamp.
func TestCompressedBodiesAreWholeStreams(t *testing.T) {
	var reader Inflater
	for _, share := range []float64{0.01, 0.4, 1} {
		f := testFrames(t, func(s *Spec) { s.BodyBytes, s.Compress = 5000, share })
		for i := range uint64(3) {
			frame, _, err := wire.SplitFrame(f.Append(nil, 3, false, firstOpaque, 1_795_984_496_940, Stamp{Run: 7, Sequence: i}))
			var dec wire.Decoder
			var cmd wire.Command
			var h wire.SendMessageHeader
			if err := errors.Join(err, dec.Decode(frame, &cmd), h.DecodeV2(&cmd)); err != nil {
				t.Fatal(err)
			}
			body, err := reader.Body(cmd.Body)
			if err != nil || len(body) != 5000 || h.SysFlag != 0x301 {
				t.Fatalf("%d bytes, flag %#x: %v", len(body), h.SysFlag, err)
			}
			if s, stamped, good := StampOf(body); !stamped || !good || s.Run != 7 || s.Sequence != i {
				t.Errorf("stamp %+v %v %v", s, stamped, good)
			}
			if got := float64(len(cmd.Body)) / 5000; got < share-0.05 || got > share+0.1 {
				t.Errorf("compressed to %.2f, not %.2f", got, share)
			}
		}
	}
}
