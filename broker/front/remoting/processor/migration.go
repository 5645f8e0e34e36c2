package processor

import (
	"errors"

	"peregrine/wire"
)

// The requests in this file move a broker between RocksDB and plain files. peregrine keeps its
// tables in files, and converts its queues at the start after a change of storeType, so no move is
// ever in progress.

// checkQueueProgress serves CHECK_ROCKSDB_CQ_WRITE_PROGRESS (354). mqadmin refers the operator to
// the broker's log for the result.
func (s *service) checkQueueProgress(r *Request) wire.Reply {
	result := "consume queues are kept only in files, so there is no copy to compare; a change of storeType converts them"
	if _, ok := s.Store.KVQueues(); ok {
		result = "consume queues are kept only in the key-value store, so there is no copy to compare; a change of storeType converts them"
	}
	s.Logger.Info("RocksDB queue check requested by an administrator", "result", result, "remote", r.Remote)
	return success(nil, wire.EncodeBody(struct {
		CheckResult string `json:"checkResult"`
		CheckStatus int32  `json:"checkStatus"` // 0 is CHECK_OK
	}{CheckResult: result}))
}

// exportConfig serves EXPORT_ROCKSDB_CONFIG_TO_JSON (355). It brings the JSON files of topics,
// groups and offsets up to date, whichever of them the request lists.
func (s *service) exportConfig(*Request) wire.Reply {
	if err := s.State.Checkpoint(); err != nil {
		return failure(wire.ResponseSystemError, "saving the JSON files failed: "+err.Error())
	}
	return wire.Reply{Code: wire.ResponseSuccess, Remark: "export done."}
}

// exportPopRecords serves POP_ROLLBACK (200056). It saves the POP snapshot and the offsets, from
// which any broker redelivers the unacknowledged messages.
func (s *service) exportPopRecords(*Request) wire.Reply {
	if err := errors.Join(s.Pops.Persist(), s.Offsets.Persist()); err != nil {
		return failure(wire.ResponseSystemError, "saving the POP state failed: "+err.Error())
	}
	return success(nil, nil)
}

// switchTimerEngine serves SWITCH_TIMER_ENGINE (5001).
func (s *service) switchTimerEngine(_ *Request, h wire.SwitchTimerEngineRequestHeader) wire.Reply {
	switch {
	case !s.Config.Get().TimerWheelEnable:
		return failure(wire.ResponseInvalidParameter, "broker timerWheelEnable is false")
	case h.Engine == "R":
		return failure(wire.ResponseInvalidParameter, "RocksDB is not supported; timers are always kept in files (engine F)")
	case h.Engine != "F":
		return failure(wire.ResponseInvalidParameter, "the timer engine must be F or R")
	}
	return wire.Reply{Code: wire.ResponseSuccess, Remark: "switch timer engine success"}
}
