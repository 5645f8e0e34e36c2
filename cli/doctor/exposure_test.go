package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestWhiteListsOfPlainACLAreNamedAsOpen(t *testing.T) {
	const account = "accounts:\n- accessKey: billing\n  secretKey: a-long-password\n"
	for text, isOpen := range map[string]bool{
		account: false,
		account + "  whiteRemoteAddress:\nglobalWhiteRemoteAddresses:\n": false,
		account + "  whiteRemoteAddress: 192.0.2.*\n":                    true,
		account + "globalWhiteRemoteAddresses: [192.0.2.1]\n":            true,
	} {
		file := filepath.Join(t.TempDir(), "plain_acl.yml")
		testutil.Must(t, os.WriteFile(file, []byte(text), 0o600))
		checks := func(d *doctor) {
			d.checkAccounts()
			d.checkExposure()
		}
		findings := findingsOf(t, checks, "aclEnable=true peregrine.aclFile="+file)
		testutil.Equal(t, "the warning for "+text, strings.Contains(findings, "white lists of "+file+" need no password"), isOpen)
	}
}
