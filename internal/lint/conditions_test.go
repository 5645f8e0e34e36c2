package lint

import (
	"go/ast"
	"go/token"
	"testing"
)

// mixedOperators returns the places where a reader must know that && binds more tightly than ||.
func mixedOperators(f goFile) (places []string) {
	isAnd := func(e ast.Expr) bool {
		binary, ok := e.(*ast.BinaryExpr)
		return ok && binary.Op == token.LAND
	}
	ast.Inspect(f.File, func(n ast.Node) bool {
		or, ok := n.(*ast.BinaryExpr)
		if !ok || or.Op != token.LOR {
			return true
		}
		if isAnd(or.X) || isAnd(or.Y) {
			places = append(places, f.at(n))
		}
		return true
	})
	return places
}

func TestConditionsDoNotMixOperators(t *testing.T) {
	t.Parallel()
	for _, f := range productFiles(t) {
		for _, place := range mixedOperators(f) {
			t.Errorf("%s: && inside ||: name that part, or put it in parentheses", place)
		}
	}
}

func TestMixedOperatorsAreRecognized(t *testing.T) {
	for condition, want := range map[string]int{
		"a && b || c":   1,
		"a || b && c":   1,
		"a || (b && c)": 0,
		"a && (b || c)": 0,
		"a || b || c":   0,
	} {
		f := parse(t, "example.go", "package p; var _ = "+condition)
		if got := mixedOperators(f); len(got) != want {
			t.Errorf("%s: got %q, want %d places", condition, got, want)
		}
	}
}
