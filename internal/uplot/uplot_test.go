package uplot

import (
	"crypto/sha256"
	"encoding/hex"
	"testing"
)

// See README.md.
func TestLibraryIsUnmodified(t *testing.T) {
	for text, want := range map[string]string{
		Script: "19c8d4c6ad88929a79f4ae49d6f7161566dfd0ba3d15cc495e974f787eb78f1f",
		Style:  "df630c6a8d6f8eeaff264b50f73ce5b114f646ffd9a0bb74f049b0a00135fa04",
	} {
		if sum := sha256.Sum256([]byte(text)); hex.EncodeToString(sum[:]) != want {
			t.Errorf("%.40s… has the checksum %x", text, sum)
		}
	}
}
