package generator

import (
	"testing"
)

func TestProfilesAreSoughtOnlyOnThisMachine(t *testing.T) {
	for setting, want := range map[string]string{"10920": "127.0.0.1:10920", "0.0.0.0:7": "127.0.0.1:7", "127.0.0.2:7": "127.0.0.2:7",
		"": "", "off": "", "127.0.0.1:0": "", "203.0.113.9:10920": ""} {
		if got := localHTTPAddr(setting); got != want {
			t.Errorf("%q: %q, want %q", setting, got, want)
		}
	}
}
