package inspect

import (
	"peregrine/internal/message"
	"peregrine/store/format"
)

// apacheScanStarts returns where Apache RocketMQ 5.5.0 would start its recovery scan. After a clean
// shutdown that is the newest file whose first record is valid and not past the queues
// (CommitLog.recoverNormally); after a crash, the newest that the checkpoint covers
// (isMmapFileMatchedRecover). It goes back at most ten files.
func (d *Directory) apacheScanStarts(peek *logReader, queuesEnd message.PhyOffset) (clean, crash message.PhyOffset, err error) {
	find := func(fits func() bool) (message.PhyOffset, error) {
		for i := len(d.Log) - 1; ; i-- {
			start := message.PhyOffset(d.Log[i].Start)
			if i == 0 || i == len(d.Log)-apacheFilesBack {
				return start, nil
			}
			v, err := peek.read(start)
			if err != nil {
				return 0, err
			}
			isValidForApache := v == format.RecordValid || (v == format.RecordCorrupt && peek.ApacheIgnores)
			if isValidForApache && fits() {
				return start, nil
			}
		}
	}
	if len(d.Log) == 0 {
		return 0, 0, nil
	}
	if clean, err = find(func() bool { return peek.View.PhyOffset <= queuesEnd }); err != nil {
		return 0, 0, err
	}
	cp := &d.Checkpoint
	crash, err = find(func() bool {
		if cp.LogicsPhysicalOffset > 0 {
			return peek.View.PhyOffset <= cp.LogicsPhysicalOffset
		}
		return peek.View.StoreTimestamp <= cp.LogicsMsgTimestamp
	})
	return clean, crash, err
}

// truncation is where one kind of Apache start would truncate the log.
type truncation struct {
	from message.PhyOffset // start of its scan
	at   message.PhyOffset // -1 if it would not
	why  string
	lost int64 // valid records after at
}

// observe records corruption that Apache can detect.
func (c *truncation) observe(at message.PhyOffset, why string) {
	if c.at < 0 && at >= c.from {
		c.at = at
		c.why = why
	}
}
