package format

import (
	"testing"

	"peregrine/internal/message"
)

func TestCorruptHeaderAppliesOnlyToItsRecord(t *testing.T) {
	corrupt := message.View{PhyOffset: 100, Size: 200, Topic: []byte("T"), QueueID: 1, QueueOffset: 2, StoreTimestamp: 3}
	ranges := []CorruptRange{CorruptHeader(&corrupt, CorruptRouting, "test")}
	if _, found := CorruptHeaderOf(ranges, &corrupt); !found {
		t.Error("the range does not apply to its record")
	}
	for field, change := range map[string]func(*message.View){
		"log offset":   func(v *message.View) { v.PhyOffset++ },
		"size":         func(v *message.View) { v.Size++ },
		"topic":        func(v *message.View) { v.Topic = []byte("U") },
		"queue id":     func(v *message.View) { v.QueueID++ },
		"queue offset": func(v *message.View) { v.QueueOffset++ },
		"sysFlag":      func(v *message.View) { v.SysFlag++ },
		"store time":   func(v *message.View) { v.StoreTimestamp++ },
	} {
		other := corrupt
		change(&other)
		if _, found := CorruptHeaderOf(ranges, &other); found {
			t.Errorf("the range applies to a record with another %s", field)
		}
	}

	filler := message.Filler{PhyOffset: corrupt.PhyOffset, Size: int(corrupt.Size)}
	var filled message.View
	if err := message.ParseView(filler.Encode(), &filled); err != nil {
		t.Fatal(err)
	}
	if _, found := CorruptHeaderOf(ranges, &filled); found {
		t.Error("the range applies to a filler")
	}
}
