package message

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"
)

// The fastest of many short runs is compared, which load on the machine does not affect.
func TestCollidingNamesCostNoMoreThanOthers(t *testing.T) {
	var m PropertyMap
	parse := func(one string) (text []byte, fastest time.Duration) {
		blocks := strings.NewReplacer("0", "Aa", "1", one)
		for i := range 1 << 12 {
			text = AppendProperty(text, blocks.Replace(fmt.Sprintf("%012b", i)), "v")
		}
		fastest = time.Hour
		for range 30 {
			began := time.Now()
			m.Parse(text)
			fastest = min(fastest, time.Since(began))
		}
		return text, fastest
	}
	_, plain := parse("xy")
	text, colliding := parse("BB") // has the hash of "Aa"
	if colliding > 20*plain {
		t.Errorf("%v with collisions, %v without", colliding, plain)
	}
	if !bytes.Equal(m.AppendTo(nil), text) {
		t.Error("the order within the bucket changed")
	}
}
