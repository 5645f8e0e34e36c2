// Command plant puts the bugs of many patches into one tree, each behind a switch. "make mutations"
// then compiles the broker once, and not once for each patch. Run it only in a copy of the
// repository, because it rewrites the files below the current directory:
//
//	go run ./internal/testutil/plant PATCH...
//
// A function that lost-ack.patch changes keeps its body, and gets the patched body before it:
//
//	if plantedBug == "lost-ack" {
//		return func() error { ... }()
//	}
//
// plantedBug is the value of the environment variable PEREGRINE_PLANTED_BUG. A patch may also add
// functions, types and fields at the end of a struct, which have no effect until the patched code
// uses them. Any other change cannot be switched off, and is an error.
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

const switchFile = `package %s

import "os"

var plantedBug = os.Getenv("PEREGRINE_PLANTED_BUG")
`

// source is a Go file, together with the text that is to be inserted into it.
type source struct {
	*ast.File
	text       string
	insertions map[token.Pos]string
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "plant:", err)
		os.Exit(1)
	}
}

func run(patches []string) error {
	originals := map[string]*source{}
	for _, patch := range patches {
		if err := plant(patch, originals); err != nil {
			return fmt.Errorf("%s: %w", patch, err)
		}
	}
	for path, original := range originals {
		if err := original.write(path); err != nil {
			return err
		}
	}
	return nil
}

// plant adds the insertions for one patch to the originals, which are keyed by their paths.
func plant(patch string, originals map[string]*source) error {
	patched, err := patchedFiles(patch)
	if err != nil {
		return err
	}
	bug := strings.TrimSuffix(filepath.Base(patch), ".patch")
	for path, changed := range patched {
		if originals[path] == nil {
			originals[path], err = read(path)
		}
		if err == nil {
			err = originals[path].merge(changed, bug)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	return nil
}

// patchedFiles applies a patch, reads the files that it has changed, and takes the patch back.
func patchedFiles(patch string) (map[string]*source, error) {
	list, err := gitApply("--numstat", "--apply", patch)
	if err != nil {
		return nil, err
	}
	files := map[string]*source{}
	for line := range strings.Lines(string(list)) {
		path := strings.Fields(line)[2] // after the numbers of added and removed lines
		files[path], err = read(path)
		if err != nil {
			return nil, err
		}
	}
	_, err = gitApply("--reverse", patch)
	return files, err
}

func gitApply(args ...string) ([]byte, error) {
	cmd := exec.Command("git", append([]string{"apply"}, args...)...)
	cmd.Stderr = os.Stderr
	return cmd.Output()
}

func read(path string) (*source, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	file, err := parser.ParseFile(token.NewFileSet(), path, text, parser.SkipObjectResolution)
	return &source{File: file, text: string(text), insertions: map[token.Pos]string{}}, err
}

func (s *source) between(from, to token.Pos) string { return s.text[from-s.FileStart : to-s.FileStart] }

func (s *source) textOf(n ast.Node) string { return s.between(n.Pos(), n.End()) }

// heading identifies a declaration by its text before the body of a function or the fields of a
// struct. For any other declaration it is the whole text.
func (s *source) heading(d ast.Decl) string {
	if f, isFunction := d.(*ast.FuncDecl); isFunction && f.Body != nil {
		return s.between(f.Pos(), f.Body.Pos())
	}
	firstLine, _, _ := strings.Cut(s.textOf(d), "\n")
	if strings.HasSuffix(firstLine, " struct {") {
		return firstLine
	}
	return s.textOf(d)
}

// merge adds the insertions that make s behave like patched while the bug is switched on.
func (s *source) merge(patched *source, bug string) error {
	added := slices.Clone(patched.Decls)
	for _, old := range s.Decls {
		i := slices.IndexFunc(added, func(d ast.Decl) bool { return patched.heading(d) == s.heading(old) })
		if i < 0 {
			return fmt.Errorf("the patch removes or changes %q; put the bug into the body of a function instead", s.heading(old))
		}
		changed := added[i]
		added = slices.Delete(added, i, i+1)
		if patched.textOf(changed) == s.textOf(old) {
			continue
		}
		if f, isFunction := old.(*ast.FuncDecl); isFunction {
			s.insertions[f.Body.Lbrace+1] += patched.behindSwitch(changed.(*ast.FuncDecl), bug)
			continue
		}
		closingBrace := old.End() - 1
		fields, keepsOldFields := strings.CutPrefix(patched.textOf(changed), s.between(old.Pos(), closingBrace))
		if !keepsOldFields {
			return fmt.Errorf("the patch changes the fields of %q; it may only add fields at the end", s.heading(old))
		}
		s.insertions[closingBrace] += strings.TrimSuffix(fields, "}")
	}
	for _, d := range added {
		s.insertions[s.FileEnd] += "\n" + patched.textOf(d) + "\n"
	}
	return nil
}

// behindSwitch returns a statement that runs the body of f and returns, if the bug is switched on.
// In a plain block, unlike in a function literal, ":=" would shadow the named results.
func (s *source) behindSwitch(f *ast.FuncDecl, bug string) string {
	if f.Type.Results == nil {
		return fmt.Sprintf("\nif plantedBug == %q {\n%s\nreturn\n}\n", bug, s.textOf(f.Body))
	}
	return fmt.Sprintf("\nif plantedBug == %q {\nreturn func() %s %s()\n}\n", bug, s.textOf(f.Type.Results), s.textOf(f.Body))
}

// write stores the file with its insertions, and gives its package the switch.
func (s *source) write(path string) error {
	text := ""
	from := s.FileStart
	for _, at := range slices.Sorted(maps.Keys(s.insertions)) {
		text += s.between(from, at) + s.insertions[at]
		from = at
	}
	text += s.between(from, s.FileEnd)
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(filepath.Dir(path), "planted.go"), fmt.Appendf(nil, switchFile, s.Name.Name), 0o644)
}
