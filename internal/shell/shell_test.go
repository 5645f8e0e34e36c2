package shell

import "testing"

func TestWord(t *testing.T) {
	for name, want := range map[string]string{"%DLQ%a-b": "%DLQ%a-b", "old|id": "'old|id'", "a'$(b)": `'a'\''$(b)'`, "-y": "-- -y"} {
		if got := Word(name); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}
