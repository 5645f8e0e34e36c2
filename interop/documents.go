//go:build integration

package interop

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// ReadPage returns the blocks of a document. The name is relative to docs/.
func ReadPage(t *testing.T, name string) []Block {
	t.Helper()
	text, err := os.ReadFile(InRepository("docs", name))
	if err != nil {
		t.Fatal(err)
	}
	blocks := parsePage(name, string(text))
	if len(blocks) == 0 {
		t.Fatalf("%s has no blocks", name)
	}
	return blocks
}

// FindBlock returns the first block of a page that contains text.
func FindBlock(t *testing.T, name, text string) Block {
	t.Helper()
	blocks := ReadPage(t, name)
	i := slices.IndexFunc(blocks, func(b Block) bool { return strings.Contains(b.Text, text) })
	if i < 0 {
		t.Fatalf("no block of %s has %q", name, text)
	}
	return blocks[i]
}
