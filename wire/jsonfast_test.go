package wire

import (
	"math"
	"strconv"
	"testing"
)

func TestPeekSuccessAgreesWithDecodeOnRecordedFrames(t *testing.T) {
	peeked := map[Encoding]int{}
	for _, frame := range capturedFrames(t) {
		var c Command
		decodeWhole(t, &Decoder{}, frame.raw, &c)
		if opaque, ok := PeekSuccess(frame.raw[4:]); ok {
			peeked[c.Encoding]++
			if opaque != c.Opaque || c.Code != 0 || !c.IsResponse() {
				t.Errorf("opaque %d of %+v", opaque, c)
			}
		}
	}
	if peeked[EncodingJSON] == 0 {
		t.Error("no captured JSON response took the fast path")
	}
}

func TestPeekSuccessTakesOnlySuccesses(t *testing.T) {
	for _, enc := range []Encoding{EncodingJSON, EncodingBinary} {
		for _, code := range []ResponseCode{ResponseSuccess, ResponseFlushDiskTimeout} {
			frame := AppendSendResponse(nil, enc, math.MaxInt32, code, "", &SendMessageResponse{MsgID: []byte("A")})[4:]
			if opaque, ok := PeekSuccess(frame); ok != (code == ResponseSuccess) || ok && opaque != math.MaxInt32 {
				t.Errorf("%v, code %d: %d, %v", enc, code, opaque, ok)
			}
			for n := range frame {
				if _, ok := PeekSuccess(frame[:n:n]); ok {
					t.Errorf("%v: accepted a frame truncated to %d of %d bytes", enc, n, len(frame))
				}
			}
		}
	}
}

func TestAppendDecimalIsAppendInt(t *testing.T) {
	numbers := []int64{math.MinInt64, -1, math.MaxInt64}
	for n := range int64(10_001) { // every group of four digits in every place
		numbers = append(numbers, n, n*10_000, n*10_001, n*100_000_001, n*1_0001_0001_0001)
	}
	for _, n := range numbers {
		if got := string(appendDecimal([]byte("x"), n)); got != "x"+strconv.FormatInt(n, 10) {
			t.Fatalf("%d is %q", n, got)
		}
	}
}
