package message

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// A filler of any permitted size parses as a record of its queue and is recognized as a filler.
func TestFillersAreRecords(t *testing.T) {
	for _, topic := range []string{"T", "", ScheduleTopic, TimerTopic, strings.Repeat("l", 127), strings.Repeat("m", 200)} {
		for _, crc := range []bool{false, true} {
			for _, more := range []int{0, 1, 19, 20, 21, 70, 90, 400, 70_000} {
				f := Filler{Topic: topic, QueueID: 3, QueueOffset: 42, PhyOffset: 4711, StoreTime: 1234,
					Size: FillerBytesMin(topic) + more, PropertyCRC: crc}
				b := f.Encode()
				var v View
				if err := ParseView(append(b, 1, 2, 3), &v); err != nil || len(b) != f.Size || int(v.Size) != f.Size {
					t.Fatalf("%q and %d: %d bytes: %v", topic, more, len(b), err)
				}
				what := fmt.Sprintf("filler for %q with %d more bytes", topic, more)
				testutil.Equal(t, what+": CheckCRC", v.CheckCRC(), true)
				testutil.Equal(t, what+": IsFiller", v.IsFiller(), true)
				testutil.Equal(t, what+": tags code", v.TagsCode(), TagsCodeFiller)
				testutil.Equal(t, what+": physical offset", v.PhyOffset, 4711)
				testutil.Equal(t, what+": store timestamp", v.StoreTimestamp, 1234)
				inQueue := v.SysFlag&SysFlagTransactionMask == 0
				testutil.Equal(t, what+": belongs to a queue", inQueue, topic != "")
				if inQueue {
					testutil.Equal(t, what+": topic", string(v.Topic), topic)
					testutil.Equal(t, what+": queue id", v.QueueID, 3)
					testutil.Equal(t, what+": queue offset", v.QueueOffset, 42)
				}
				if more >= 400 && !bytes.Contains(v.Body, []byte("peregrine dump --repair")) {
					t.Errorf("%q and %d: body %q", topic, more, v.Body)
				}
				if more == 400 && (topic == ScheduleTopic || topic == TimerTopic) {
					if real, _ := GetProperty(v.Properties, PropertyRealTopic); string(real) != "SELF_TEST_TOPIC" {
						t.Errorf("%q would be delivered to %q", topic, real)
					}
				}
				if crc != v.HasPropertyCRC() && more >= 90 {
					t.Errorf("%q and %d: checksum %v", topic, more, v.HasPropertyCRC())
				}
			}
		}
	}
}

// The checksum covers all preceding bytes and is decimal, least significant digit first.
func TestFillerChecksumCoversTheRecord(t *testing.T) {
	f := Filler{Topic: "T", Size: 400, PropertyCRC: true}
	b := f.Encode()
	var v View
	if err := ParseView(b, &v); err != nil {
		t.Fatal(err)
	}
	text, _ := GetProperty(v.Properties, PropertyCRC32)
	sum := uint32(0)
	for i := len(text) - 1; i >= 0; i-- {
		sum = sum*10 + uint32(text[i]-'0')
	}
	if len(text) != propertyCRCDigits || sum != BodyCRC(b[:len(b)-PropertyCRCBytes]) {
		t.Errorf("%q is %d, want %d", text, sum, BodyCRC(b[:len(b)-PropertyCRCBytes]))
	}
	// Clients cannot forge a filler, because the born host comes from the connection.
	v.BornHost.Port = 1
	if v.IsFiller() {
		t.Error("a record with a born host is taken for a filler")
	}
}

func TestAppendBlank(t *testing.T) {
	var v View
	if err := ParseView(AppendBlank(nil, 181), &v); err != ErrBlank || v.Size != 181 {
		t.Errorf("%v, %d", err, v.Size)
	}
}
