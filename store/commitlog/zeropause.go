package commitlog

import "sync/atomic"

// zeroPause decides when the zeros of SYNC_FLUSH are not worth the bandwidth that they take.
//
// Zeros save each waiting send the same time, but cost as many bytes as the send has. And a large
// sync waits for the bandwidth, not for the metadata. So the zeros pause while much of the log is
// bulk, which means that it comes in large records or large syncs.
//
// But producers that have few sends in flight send less when a sync takes longer. Only a pause
// tells them from producers with a rate of their own. So if the bulk has slowed down in a pause,
// the zeros return for a while.
type zeroPause struct {
	isOn      atomic.Bool
	bulkBytes atomic.Int64 // since the last tick

	// Owned by the caller of tick.
	highestRate int64 // of the bulk, since just before the pause
	slowTicks   int   // how many ticks in a row were well below highestRate
	heldTicks   int   // how many more ticks pass before another pause
}

// hot: 0 allocs
func (z *zeroPause) noteRecord(bytes int64) {
	if bytes >= bulkRecordBytes {
		z.bulkBytes.Add(bytes)
	}
}

// hot: 0 allocs
func (z *zeroPause) noteSync(bytes int64) {
	if bytes >= bulkSyncBytes {
		z.bulkBytes.Add(bytes)
	}
}

// tick is called once a second.
func (z *zeroPause) tick() {
	rate := z.bulkBytes.Swap(0)
	z.highestRate = max(z.highestRate, rate)
	z.heldTicks--
	z.slowTicks++
	if rate > z.highestRate/4*3 {
		z.slowTicks = 0
	}
	switch {
	case rate < bulkRateMin/2:
		z.isOn.Store(false)
		z.heldTicks = 0
	case !z.isOn.Load():
		z.isOn.Store(rate >= bulkRateMin && z.heldTicks <= 0)
		z.highestRate = rate
		z.slowTicks = 0
	case z.slowTicks >= slowTicksMax:
		z.isOn.Store(false)
		z.heldTicks = heldTicksMax
	}
}
