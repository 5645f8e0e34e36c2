package inspect

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store/format"
)

// Verification finds the corruption in each fixture.
func TestCorruptApacheDirectories(t *testing.T) {
	packed, err := filepath.Glob(filepath.Join("..", "testdata", "corrupt", "*.tar.gz"))
	testutil.Must(t, err)
	if len(packed) != 35 {
		t.Fatalf("found %d fixtures, want 35", len(packed))
	}
	kinds := map[string]string{
		"torn-tail": KindLogTail, "torn-properties": KindLogTail, "torn-header": KindLogTail, "short-file": KindLogFile,
		"flipped-last-file": KindRecord, "flipped-first-file": KindRecord, "zeroed-cq-tail": KindNoUnit, "cq-all-behind": KindNoUnit,
		"cq-ahead-of-log": KindQueueAhead, "cq-ahead-file-lost": KindQueueAhead, "missing-newest-index": KindNoIndex,
		"missing-all-index":  KindNoIndex,
		"garbage-after-last": KindLogTail, "stale-record-after-last": KindLogTail, "missing-cq-queue": KindNoUnit,
		"missing-all-cq":     KindNoUnit,
		"missing-checkpoint": KindCheckpoint, "intact": "",
	}
	for _, path := range packed {
		name := strings.TrimSuffix(filepath.Base(path), ".tar.gz")
		all, _ := verify(t, load(t, path).open(t))
		kind, known := kinds[strings.TrimSuffix(name, "-abort")]
		if !known {
			t.Errorf("%s: no expected finding is listed", name)
		}
		found := kind == ""
		for _, f := range all {
			found = found || f.Kind == kind
			if kind == "" {
				t.Errorf("%s: %s", name, f.String())
			}
		}
		if !found {
			t.Errorf("%s: no %s among %d findings", name, kind, len(all))
		}
	}
}

func TestTagHashInPlaceOfDeliveryTimeIsReported(t *testing.T) {
	m := fixture(t, "clean-5.5.0")
	changed := 0
	for name, b := range m.files {
		if !strings.HasPrefix(name, "consumequeue/"+message.ScheduleTopic) {
			continue
		}
		phy := format.DecodeUnit(b).Phy
		var v message.View
		testutil.Must(t, message.ParseView(m.files[fmt.Sprintf("commitlog/%020d", phy-phy%65536)][phy%65536:], &v))
		m.edit(name, 0, unitBytesOf(int64(phy), v.Size, int64(v.TagsCode())))
		changed++
	}
	all, _ := verify(t, m.open(t))
	if changed == 0 || len(all) != changed {
		t.Fatalf("changed %d units, got findings %v", changed, all)
	}
	for _, f := range all {
		if f.Kind != KindUnit || f.Level != Fault || f.Topic != message.ScheduleTopic {
			t.Errorf("unexpected finding: %s", f.String())
		}
	}
}
