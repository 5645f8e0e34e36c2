package wire

import (
	"testing"

	"peregrine/internal/testutil"
)

func TestNamesInABodyMayHaveAnyCase(t *testing.T) {
	for body, want := range map[string]string{
		`{"BrokerName":"a"}`:                  "a",
		`{"BROKERNAME":"a","brokername":"b"}`: "b",
		`{"brokerName":"a","BrokerName":"b"}`: "a",
		`{"BrokerName":"b","brokerName":"a"}`: "a",
		`{"\u0042rokerName":"a"}`:             "a",
		`{"bro\u212aerName":"a"}`:             "", // the Kelvin sign
	} {
		var queue MessageQueue
		testutil.Equal(t, "the error for "+body, DecodeBody([]byte(body), &queue), nil)
		testutil.Equal(t, "the name in "+body, queue.BrokerName, want)
	}
}
