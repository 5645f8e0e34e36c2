package wire

import "testing"

func TestNotSupportedNamesTheFeature(t *testing.T) {
	for code, want := range map[RequestCode]string{
		9999:             " request type 9999 not supported",
		RequestAddBroker: " request type 902 not supported: broker containers are not supported by this version of peregrine",
	} {
		if reply := NotSupported(code); reply.Code != ResponseRequestCodeNotSupported || reply.Remark != want {
			t.Errorf("%d: %+v", code, reply)
		}
	}
	for _, row := range supportedCodes {
		for _, f := range missingFeatures {
			if f.first <= row.Code && row.Code <= f.last {
				t.Errorf("%s is served, but %s", row.Name, f.reason)
			}
		}
	}
}
