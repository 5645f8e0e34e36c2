package processor

import (
	"testing"

	"peregrine/wire"
)

func TestLiteResponsesMatchApacheDefaults(t *testing.T) {
	compared := replay(t, "testdata/lite.jsonl")
	for code := wire.RequestLiteSubscriptionCtl; code <= wire.RequestTriggerLiteDispatch; code++ {
		if compared[code] == 0 && code != 200072 && code != 200073 {
			t.Errorf("code %d was not compared", code)
		}
	}
}
