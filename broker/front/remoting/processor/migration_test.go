package processor

import (
	"strings"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

func TestExportsSaveTheOffsets(t *testing.T) {
	remarks := map[wire.RequestCode]string{wire.RequestExportRocksDBConfigToJSON: "export done.", wire.RequestPopRollback: ""}
	for code, remark := range remarks {
		b := newFixture(t)
		b.deps.Offsets.Commit(account.None, []byte("G"), []byte("T"), 0, 7)
		b.expect("export", b.call(code, ""), 0, remark, "")
		if data, err := sysio.ReadFile(b.deps.FS, "data/config/consumerOffset.json"); !strings.Contains(string(data), `"T@G"`) {
			t.Errorf("code %d: %s, %v", code, data, err)
		}
	}
}

func TestOnlyFileEnginesExist(t *testing.T) {
	b := newFixture(t)
	b.expect("check", b.call(wire.RequestCheckRocksDBCQWriteProgress, "", "topic", ""), 0, "", `"checkStatus":0`)
	b.expect("files", b.call(wire.RequestSwitchTimerEngine, "", "E_T", "F"), 0, "success", "")
	b.expect("RocksDB", b.call(wire.RequestSwitchTimerEngine, "", "E_T", "R"), wire.ResponseInvalidParameter, "RocksDB is not", "")
	b.expect("none", b.call(wire.RequestSwitchTimerEngine, ""), wire.ResponseInvalidParameter, "F or R", "")
	b = newFixture(t, "timerWheelEnable=false")
	b.expect("off", b.call(wire.RequestSwitchTimerEngine, "", "E_T", "F"), wire.ResponseInvalidParameter, "timerWheelEnable", "")
}

func TestAMasterIgnoresTheMasterFlushOffset(t *testing.T) {
	b := newFixture(t)
	b.expect("reset", b.call(wire.RequestResetMasterFlushOffset, "", "masterFlushOffset", "100"), 0, "", "")
	b.expect("status", b.call(wire.RequestGetBrokerHAStatus, ""), 0, "", `"haClientRuntimeInfo":{}`)
}
