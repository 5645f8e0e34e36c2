package nested

import (
	"fmt"
	"testing"

	"peregrine/internal/testutil"
)

func TestAnInnerMapExistsOnlyWhileItHasEntries(t *testing.T) {
	m := map[string]map[int]bool{}
	Set(m, "a", 1, true)
	Set(m, "a", 2, true)
	Delete(m, "a", 1)
	Delete(m, "missing", 1)
	testutil.Equal(t, "the map with one entry left", fmt.Sprint(m), "map[a:map[2:true]]")
	Delete(m, "a", 2)
	testutil.Equal(t, "the map after the last deletion", fmt.Sprint(m), "map[]")
}
