// Package lint checks the source against ARCHITECTURE.md's floors and the house rules: which
// package may import which, what pure code may not use, which decoders need a fuzz target, and
// which names need a comment. It reads only the syntax, so it is quick and needs no build. How
// long a file or a function may be, readers judge.
package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"
)

// Module is the path that the tree's own imports start with.
const Module = "github.com/almanacdb/almanac"

// File is one parsed source file.
type File struct {
	Path      string // slash-separated, from the module's root
	Dir       string // of Path: names the package
	Test      bool   // ends in _test.go
	Generated bool
	AST       *ast.File
}

// Imports returns the paths that the file imports.
func (f *File) Imports() []string {
	var paths []string
	for _, s := range f.AST.Imports {
		if p, err := strconv.Unquote(s.Path.Value); err == nil {
			paths = append(paths, p)
		}
	}
	return paths
}

// Tree is the source of the module, in the order of paths.
type Tree struct {
	Files []*File
	fset  *token.FileSet
}

// Violation is one breach of a rule.
type Violation struct {
	Where string // path:line
	What  string
}

// String returns the violation as compilers write errors.
func (v Violation) String() string { return v.Where + ": " + v.What }

// Rule is a named check of a source tree.
type Rule struct {
	Name  string
	Check func(*Tree) []Violation
}

// All returns every rule.
func All() []Rule {
	return []Rule{
		{"floors", Layers},
		{"libraries stay at home", Libraries},
		{"few know a protocol", Protocols},
		{"purity", Purity},
		{"taken from outside", Injection},
		{"no sudden ends", Exits},
		{"no sleeping tests", Sleeps},
		{"property tests are seeded", Seeds},
		{"decoders are fuzzed", Fuzzed},
		{"tests leave nothing behind", Leaks},
		{"package comments", PackageComments},
		{"package names", PackageNames},
		{"documentation", Documentation},
	}
}

// Load parses the Go source under root. It skips nested modules, test data and hidden
// directories.
func Load(root fs.FS) (*Tree, error) {
	t := &Tree{fset: token.NewFileSet()}
	err := fs.WalkDir(root, ".", func(p string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name := d.Name()
		if d.IsDir() {
			if p == "." {
				return nil
			}
			if strings.HasPrefix(name, ".") || strings.HasPrefix(name, "_") || name == "testdata" || isModule(root, p) {
				return fs.SkipDir
			}
			return nil
		}
		if !strings.HasSuffix(name, ".go") {
			return nil
		}
		return t.add(root, p)
	})
	return t, err
}

func isModule(root fs.FS, dir string) bool {
	_, err := fs.Stat(root, path.Join(dir, "go.mod"))
	return err == nil
}

func (t *Tree) add(root fs.FS, p string) error {
	src, err := fs.ReadFile(root, p)
	if err != nil {
		return err
	}
	parsed, err := parser.ParseFile(t.fset, p, src, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return err
	}
	t.Files = append(t.Files, &File{
		Path: p, Dir: path.Dir(p), Test: strings.HasSuffix(p, "_test.go"),
		Generated: ast.IsGenerated(parsed), AST: parsed,
	})
	return nil
}

// product returns the hand-written files that are not tests.
func (t *Tree) product() []*File {
	return slices.DeleteFunc(slices.Clone(t.Files), func(f *File) bool { return f.Test || f.Generated })
}

// at returns a violation at the position of n.
func (t *Tree) at(n ast.Node, format string, args ...any) Violation {
	pos := t.fset.Position(n.Pos())
	return Violation{Where: fmt.Sprintf("%s:%d", pos.Filename, pos.Line), What: fmt.Sprintf(format, args...)}
}
