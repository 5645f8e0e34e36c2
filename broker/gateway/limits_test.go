package gateway

import "testing"

func TestGreedyConnectionsLeaveRoomForOthers(t *testing.T) {
	shared := &allowance{limit: 64 << 20}
	for i := range 500 {
		greedy := account{of: shared}
		for bytes := 32 << 20; bytes > 0; bytes /= 2 {
			greedy.take(bytes)
		}
		if i == 0 && greedy.used != shared.limit/2 {
			t.Errorf("the first connection has got %d bytes", greedy.used)
		}
	}
	modest := account{of: shared}
	if !modest.take(smallAccountBytes) {
		t.Errorf("%d bytes are left", shared.limit-shared.used.Load())
	}
}
