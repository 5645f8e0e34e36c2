package wire

import (
	"regexp"
	"testing"
)

func TestLegalMatchesApachePattern(t *testing.T) {
	original := regexp.MustCompile(`^[%|a-zA-Z0-9_-]+$`)
	for c := range 256 {
		name := "a" + string([]byte{byte(c)}) + "Z"
		if got, want := IsLegalName(name), original.MatchString(name); got != want {
			t.Errorf("IsLegalName(%q) = %v, want %v", name, got, want)
		}
	}
}
