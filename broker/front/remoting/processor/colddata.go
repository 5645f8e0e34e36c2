package processor

import (
	"maps"
	"strconv"
	"sync"

	"peregrine/broker/tables/names"
	"peregrine/internal/config"
	"peregrine/wire"
)

// coldThresholdsMax limits the number of groups that have a cold read threshold.
const coldThresholdsMax = 4096

// Apache RocketMQ's defaults for cgColdReadThreshold and globalColdReadThreshold, in bytes.
const (
	groupColdReadThreshold  = 3 << 20
	globalColdReadThreshold = 100 << 20
)

// The values of READ_AHEAD_MODE are those of madvise.
const (
	readAheadNormal = 0
	readAheadRandom = 1
)

// coldThresholds holds the cold read threshold of each group, in bytes. Like ColdDataCgCtrService
// with coldDataFlowControlEnable=false, the default, it lists them until the next start and
// throttles no group.
type coldThresholds struct {
	mu      sync.Mutex
	byGroup map[string]int64
}

// set adds or replaces all the thresholds, or none if they do not fit.
func (c *coldThresholds) set(thresholds map[string]int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	next := maps.Clone(c.byGroup)
	maps.Copy(next, thresholds)
	if len(next) > coldThresholdsMax {
		return false
	}
	c.byGroup = next
	return true
}

// updateColdThresholds serves UPDATE_COLD_DATA_FLOW_CTR_CONFIG (2001), whose body has a
// group=threshold line for each group. Apache RocketMQ skips invalid lines; here they reject the
// request.
func (s *service) updateColdThresholds(r *Request) wire.Reply {
	lines, err := config.ParseChange(r.Cmd.Body)
	if err != nil {
		return failure(wire.ResponseInvalidParameter, err.Error())
	}
	thresholds := make(map[string]int64, len(lines))
	for group, value := range lines {
		if rejection := s.Groups.CheckReference(group); rejection != nil {
			return rejection.Reply()
		}
		thresholds[group], err = strconv.ParseInt(value, 10, 64)
		if err != nil {
			return failure(wire.ResponseInvalidParameter, "the threshold of group "+names.Quote(group)+" is not a number of bytes")
		}
	}
	if !s.cold.set(thresholds) {
		return failure(wire.ResponseInvalidParameter,
			"at most "+strconv.Itoa(coldThresholdsMax)+" groups can have a threshold; remove some first")
	}
	const note = "cold data flow control is off, so the thresholds are listed but not enforced"
	s.Logger.Warn("cold read thresholds set by an administrator", "groups", len(thresholds), "hint", note, "remote", r.Remote)
	return wire.Reply{Code: wire.ResponseSuccess, Remark: note}
}

// removeColdThreshold serves REMOVE_COLD_DATA_FLOW_CTR_CONFIG (2002), whose body is a group name.
func (s *service) removeColdThreshold(r *Request) wire.Reply {
	s.cold.mu.Lock()
	defer s.cold.mu.Unlock()
	delete(s.cold.byGroup, string(r.Cmd.Body))
	return success(nil, nil)
}

// coldDataInfo serves GET_COLD_DATA_FLOW_CTR_INFO (2003). Cold reads are not counted while flow
// control is off.
func (s *service) coldDataInfo(*Request) wire.Reply {
	s.cold.mu.Lock()
	defer s.cold.mu.Unlock()
	return success(nil, wire.EncodeBody(struct {
		RuntimeTable            struct{}         `json:"runtimeTable"`
		ConfigTable             map[string]int64 `json:"configTable"`
		CgColdReadThreshold     int64            `json:"cgColdReadThreshold"`
		GlobalColdReadThreshold int64            `json:"globalColdReadThreshold"`
		GlobalAcc               int64            `json:"globalAcc"`
	}{ConfigTable: s.cold.byGroup, CgColdReadThreshold: groupColdReadThreshold, GlobalColdReadThreshold: globalColdReadThreshold}))
}

// setReadMode serves SET_COMMITLOG_READ_MODE (2004). It changes dataReadAheadEnable and, as in
// Apache RocketMQ, does not save it.
func (s *service) setReadMode(r *Request, h wire.SetCommitLogReadModeRequestHeader) wire.Reply {
	if h.Mode != readAheadNormal && h.Mode != readAheadRandom {
		return failure(wire.ResponseInvalidParameter, "set commitlog readahead mode param value error")
	}
	enable := strconv.FormatBool(h.Mode == readAheadNormal)
	if _, err := s.Config.Change(map[string]string{"dataReadAheadEnable": enable}, func([]config.Change) {}); err != nil {
		return failure(wire.ResponseSystemError, err.Error())
	}
	s.settingsChanged.Store(int64(s.Now()))
	s.Logger.Info("a setting was changed by an administrator", "key", "dataReadAheadEnable", "to", enable, "remote", r.Remote)
	return wire.Reply{Code: wire.ResponseSuccess, Remark: "set commitlog readahead mode success, mode: " + strconv.Itoa(int(h.Mode))}
}
