package measure

import (
	"strings"
	"testing"
)

func TestTallyKeepsItsSizeUnderAnyCodes(t *testing.T) {
	var a, b Tally
	for code := range int32(1000) {
		a.Add(code, 2, []byte(strings.Repeat("x", 1000)))
	}
	b.Merge(&a)
	if a.n > errorCodesMax || b.Sum() != 2000 || a.Sum() != 2000 {
		t.Errorf("n %d sums %d %d", a.n, a.Sum(), b.Sum())
	}
	if len(a.rows[0].Remark) != RemarkBytesMax {
		t.Errorf("remark of %d bytes", len(a.rows[0].Remark))
	}
}
