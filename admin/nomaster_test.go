package admin

import (
	"fmt"
	"testing"

	"peregrine/admin/admintest"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestRejectionByASlaveSaysThatThereIsNoMaster(t *testing.T) {
	for _, code := range []wire.ResponseCode{wire.ResponseSlaveNotAvailable, wire.ResponseServiceNotAvailable, wire.ResponseSystemBusy} {
		slave := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestDiagnoseGroup: {Code: code}})
		c, notes := clientOf(t, nameServerWith(t, listed{"a": {1: slave.Addr}}, wire.DepartedHeader{}))
		_, err := c.Diagnose(t.Context(), "G")
		testutil.Contains(t, fmt.Sprint("the error for code ", code), fmt.Sprint(err), "broker a has no master")
		testutil.Contains(t, "the warnings", *notes, "broker a has no master")
	}
}

func TestMasterThatIsStillRegisteredAfterItsDeath(t *testing.T) {
	c, _ := clientOf(t, nameServerWith(t, listed{"a": {0: "127.0.0.1:1", 1: "slave:1"}}, wire.DepartedHeader{}))
	_, err := c.GroupNames(t.Context())
	testutil.Contains(t, "the error", fmt.Sprint(err), "broker a has no master that responds")
}

func TestChangeOfAUserReportsABrokerWithoutAMaster(t *testing.T) {
	master := admintest.NewServer(t, nil)
	slave := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestGetBrokerRuntimeInfo: {Body: []byte(`{"table":{"stateHistory":"1"}}`)},
		wire.RequestAuthDeleteUser:       {Code: wire.ResponseSlaveNotAvailable},
	})
	c, _ := clientOf(t, nameServerWith(t, listed{"a": {1: slave.Addr}, "b": {0: master.Addr}}, wire.DepartedHeader{}))
	brokers, err := c.UserBrokers(t.Context(), true)
	testutil.Must(t, err)
	err = c.CallAll(t.Context(), brokers, wire.RequestAuthDeleteUser, nil, nil)
	testutil.Contains(t, "the error", fmt.Sprint(err), "broker a has no master", "already done on b")
}
