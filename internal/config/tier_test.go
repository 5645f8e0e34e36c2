package config

import (
	"os"
	"strings"
	"testing"
)

func TestTierErrorsHidePasswords(t *testing.T) {
	for _, args := range [][]string{
		{"peregrine.tier=s3://key:s3cr3t/s3cr3t@bucket/p"},
		{"peregrine.tier=s3://bucket/p", "peregrine.tierEndpoint=http://key:s3cr3t@host:1"},
	} {
		if _, _, err := Cmdline.Load(args, func(string) string { return "" }, os.ReadFile); err == nil ||
			!strings.Contains(err.Error(), "peregrine.tier") || strings.Contains(err.Error(), "s3cr3t") {
			t.Errorf("%v: %v", args, err)
		}
	}
}

func TestTierAddressingNeedsABucket(t *testing.T) {
	for tier, isValid := range map[string]bool{"s3://bucket/p": true, "/mnt/tier": false} {
		args := []string{"peregrine.tier=" + tier, "peregrine.tierAddressing=host"}
		if _, _, err := Cmdline.Load(args, func(string) string { return "" }, os.ReadFile); (err == nil) != isValid {
			t.Errorf("%v: %v", args, err)
		}
	}
}
