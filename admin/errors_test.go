package admin

import (
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestRejectionNamesARemedy(t *testing.T) {
	const ownRemedy = "the address is public; add it to peregrine.trustedNetworks"
	for _, c := range []struct {
		code         wire.ResponseCode
		remark, want string
	}{
		{wire.ResponseNoPermission, ownRemedy, ownRemedy + " (code 16); if the server names no remedy, check --access-key"},
		{wire.ResponseRequestCodeNotSupported, "request type 3001 not supported: " + wire.RemarkACL2Off, "does not manage users"},
		{wire.ResponseRequestCodeNotSupported, "request type 3001 not supported", "the broker lacks this feature"},
		{wire.ResponseInvalidParameter, "Topic [T] type not match.", LiteTypeHint},
	} {
		err := rejectionOf(Server{Name: "a"}, &wire.Command{Code: int32(c.code), Remark: []byte(c.remark)})
		testutil.Contains(t, "the error", err.Error(), c.want)
	}
}
