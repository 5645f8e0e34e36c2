package processor

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/wire"
)

func TestColdThresholdsAreListed(t *testing.T) {
	b := newFixture(t)
	listed := func(table string) {
		t.Helper()
		b.expect("list", b.call(wire.RequestGetColdDataFlowCtrInfo, ""), 0, "", `{"runtimeTable":{},"configTable":{`+table+
			`},"cgColdReadThreshold":3145728,"globalColdReadThreshold":104857600,"globalAcc":0}`)
	}
	listed("")
	b.expect("set", b.call(wire.RequestUpdateColdDataFlowCtrConfig, "A=1\nB=2\n"), 0, "not enforced", "")
	b.expect("replace", b.call(wire.RequestUpdateColdDataFlowCtrConfig, "B=3\n"), 0, "not enforced", "")
	for _, body := range []string{"A=5\nC=many\n", "A=5\nbad/name=1\n", "A=5\n" + strings.Repeat("g", 1000) + "=1\n"} {
		if reply := b.call(wire.RequestUpdateColdDataFlowCtrConfig, body); reply.Code == 0 {
			t.Errorf("%q was accepted", body)
		}
	}
	listed(`"A":1,"B":3`)
	b.expect("remove", b.call(wire.RequestRemoveColdDataFlowCtrConfig, "A"), 0, "", "")
	b.expect("remove again", b.call(wire.RequestRemoveColdDataFlowCtrConfig, "A"), 0, "", "")
	listed(`"B":3`)
}

func TestColdThresholdsAreLimited(t *testing.T) {
	b := newFixture(t)
	var body strings.Builder
	for i := range coldThresholdsMax {
		if fmt.Fprintf(&body, "G%d=1\n", i); i%256 == 255 {
			b.expect("fill", b.call(wire.RequestUpdateColdDataFlowCtrConfig, body.String()), 0, "not enforced", "")
			body.Reset()
		}
	}
	b.expect("add", b.call(wire.RequestUpdateColdDataFlowCtrConfig, "New=1"), wire.ResponseInvalidParameter, "at most 4096", "")
	b.expect("replace", b.call(wire.RequestUpdateColdDataFlowCtrConfig, "G0=2"), 0, "not enforced", "")
}

func TestReadModeChangesTheSetting(t *testing.T) {
	b := newFixture(t)
	for _, c := range []struct {
		mode          string
		code          wire.ResponseCode
		remark, value string
	}{
		{"1", wire.ResponseSuccess, "success, mode: 1", "false"},
		{"2", wire.ResponseInvalidParameter, "param value error", "false"},
		{"x", wire.ResponseSystemError, "READ_AHEAD_MODE", "false"},
		{"0", wire.ResponseSuccess, "success, mode: 0", "true"},
	} {
		b.expect(c.mode, b.call(wire.RequestSetCommitLogReadMode, "", "READ_AHEAD_MODE", c.mode), c.code, c.remark, "")
		b.expect(c.mode, b.call(wire.RequestGetBrokerConfig, ""), 0, "", "dataReadAheadEnable="+c.value)
	}
}
