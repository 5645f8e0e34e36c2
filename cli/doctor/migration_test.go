package doctor

import (
	"os"
	"strings"
	"testing"
)

// findingsOf returns the findings of one check for some settings, each with its fix.
func findingsOf(t *testing.T, check func(*doctor), settings string) (text string) {
	t.Helper()
	d := new(doctor)
	d.checkConfig(strings.Fields("-c " + os.DevNull + " storePathRootDir=" + t.TempDir() + " " + settings))
	d.findings = nil
	check(d)
	for _, f := range d.findings {
		text += f.Verdict + " " + f.Detail + "; " + f.Fix + "\n"
	}
	return text
}

// expectFindings maps settings to a text that the findings must contain, or to "" for no finding.
func expectFindings(t *testing.T, check func(*doctor), cases map[string]string) {
	t.Helper()
	for settings, want := range cases {
		got := findingsOf(t, check, settings)
		if !strings.Contains(got, want) || (want == "" && got != "") {
			t.Errorf("%s: the findings are %q, want %q", settings, got, want)
		}
	}
}

func TestPortsThatAreLeftToChance(t *testing.T) {
	const decided = " peregrine.grpcListen=off peregrine.http=10920"
	expectFindings(t, (*doctor).checkOwnPorts, map[string]string{
		"":                                     "",
		"namesrvAddr=192.0.2.1:9876":           "warn the defaults of peregrine.grpcListen, peregrine.http open",
		"namesrvAddr=192.0.2.1:9876" + decided: "",
		"namesrvAddr=127.0.0.1:9876" + decided: "warn the defaults of peregrine.namesrvListen open",
	})
}
