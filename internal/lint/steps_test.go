package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path"
	"slices"
	"strings"
	"testing"
)

const (
	functionLinesMax    = 70
	functionBranchesMax = 25
	valuesPerLineMax    = 2
)

// longFunctions are the functions that may exceed functionLinesMax or functionBranchesMax, each
// with its reason. Only a table or a measured hot loop belongs here, and an entry that is no longer
// needed fails the test.
var longFunctions = map[string]string{
	"broker/front/remoting/processor.service.functions": "a table with one row per request code",
	"internal/message.ParseView":                        "hot decoder; splitting off its variable part adds 2 to 5 % to BenchmarkParseView",
}

// goFile is a parsed source file.
type goFile struct {
	*ast.File
	name      string // relative to root
	positions *token.FileSet
}

func (f goFile) lineOf(pos token.Pos) int { return f.positions.Position(pos).Line }

func (f goFile) at(n ast.Node) string { return fmt.Sprintf("%s:%d", f.name, f.lineOf(n.Pos())) }

// parse parses the named file, or text if that is not nil.
func parse(t *testing.T, name string, text any) goFile {
	t.Helper()
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, path.Join(root, name), text, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	return goFile{File: file, name: name, positions: positions}
}

// productFiles returns the code of the binary, for all platforms.
func productFiles(t *testing.T) (files []goFile) {
	t.Helper()
	for _, l := range sources(t, ".go") {
		if l.number > 1 || strings.HasSuffix(l.file, "_test.go") {
			continue
		}
		pkg := path.Dir(l.file)
		tree, _ := locate(pkg)
		if !listed(testOnly, pkg) && !listed("interop internal/crashtest internal/simulation internal/testutil", tree) {
			files = append(files, parse(t, l.file, nil))
		}
	}
	if len(files) < 300 {
		t.Fatalf("found only %d files", len(files))
	}
	return files
}

// packedSteps returns a complaint for each line that hides a step. A reader takes a condition for a
// question and does not expect it to change anything that outlives the function, and has to count
// commas to match three names with their values. Two local variables may share a line, but a change
// of a field is a step of its own.
func packedSteps(f goFile) (complaints []string) {
	ast.Inspect(f.File, func(n ast.Node) bool {
		var init ast.Stmt
		switch n := n.(type) {
		case *ast.IfStmt:
			init = n.Init
		case *ast.SwitchStmt:
			init = n.Init
		case *ast.AssignStmt:
			if len(n.Rhs) > valuesPerLineMax || len(n.Rhs) > 1 && assignsToField(n) && !isSwap(n) {
				complaints = append(complaints, f.at(n)+": packed assignment: assign one value per line")
			}
		case *ast.ValueSpec:
			if len(n.Values) > valuesPerLineMax {
				complaints = append(complaints, f.at(n)+": packed declaration: declare one value per line")
			}
		}
		if assignsToField(init) {
			complaints = append(complaints, f.at(n)+": condition assigns to a field: assign on a line of its own")
		}
		return true
	})
	return complaints
}

// assignsToField reports whether s changes a field, an element or the target of a pointer.
func assignsToField(s ast.Stmt) bool {
	var targets []ast.Expr
	switch s := s.(type) {
	case *ast.AssignStmt:
		targets = s.Lhs
	case *ast.IncDecStmt:
		targets = []ast.Expr{s.X}
	}
	return slices.ContainsFunc(targets, func(target ast.Expr) bool {
		_, isVariable := target.(*ast.Ident)
		return !isVariable
	})
}

// isSwap reports whether an assignment of two values has the form a, b = b, a.
func isSwap(s *ast.AssignStmt) bool {
	same := func(x, y ast.Expr) bool { return types.ExprString(x) == types.ExprString(y) }
	return same(s.Lhs[0], s.Rhs[1]) && same(s.Lhs[1], s.Rhs[0])
}

func TestOneStepPerLine(t *testing.T) {
	t.Parallel()
	for _, f := range productFiles(t) {
		for _, complaint := range packedSteps(f) {
			t.Error(complaint)
		}
	}
}

func TestPackedStepsAreRecognized(t *testing.T) {
	for body, want := range map[string]int{
		"if p.turn = p.turn || free; !p.turn {}":     1,
		"if ok {} else if p.count++; p.count > 1 {}": 1,
		"if p.file, err = open(); err != nil {}":     1,
		"switch seen[key] = true; {}":                1,
		"p.now, p.work, p.full = now(), 1, false":    1,
		"var a, b, c = 1, 2, 3":                      1,
		"if err = open(); err != nil {}":             0,
		"if n := p.count; n > 1 {}":                  0,
		"p.low, p.high = 1, 2":                       1,
		"low, high := 1, 2":                          0,
		"h[i], h[j] = h[j], h[i]":                    0,
		"a, b = b, a":                                0,
		"a, b, err := split()":                       0,
	} {
		f := parse(t, "example.go", "package p; func f() {"+body+"}")
		if got := packedSteps(f); len(got) != want {
			t.Errorf("%s: got %q, want %d complaints", body, got, want)
		}
	}
}

func functionName(f goFile, decl *ast.FuncDecl) string {
	receiver := ""
	if decl.Recv != nil {
		ast.Inspect(decl.Recv.List[0].Type, func(n ast.Node) bool {
			if ident, ok := n.(*ast.Ident); ok && receiver == "" {
				receiver = ident.Name + "."
			}
			return true
		})
	}
	return path.Dir(f.name) + "." + receiver + decl.Name.Name
}

// branches counts the conditions, loops and cases of a function, including those of its closures.
func branches(decl *ast.FuncDecl) (count int) {
	ast.Inspect(decl, func(n ast.Node) bool {
		switch n.(type) {
		case *ast.IfStmt, *ast.ForStmt, *ast.RangeStmt, *ast.CaseClause, *ast.CommClause:
			count++
		}
		return true
	})
	return count
}

func TestFunctionsFitAScreen(t *testing.T) {
	t.Parallel()
	long := map[string]bool{}
	for _, f := range productFiles(t) {
		for _, decl := range f.Decls {
			function, ok := decl.(*ast.FuncDecl)
			if !ok {
				continue
			}
			lines := f.lineOf(function.End()) - f.lineOf(function.Pos()) + 1
			if lines <= functionLinesMax && branches(function) <= functionBranchesMax {
				continue
			}
			name := functionName(f, function)
			long[name] = true
			if longFunctions[name] == "" {
				t.Errorf("%s: %s has %d lines and %d branches, limits %d and %d: split it into named steps",
					f.at(function), name, lines, branches(function), functionLinesMax, functionBranchesMax)
			}
		}
	}
	for name := range longFunctions {
		if !long[name] {
			t.Errorf("%s is within the limits: remove it from longFunctions", name)
		}
	}
}
