// Package lint checks the source against the layers of ARCHITECTURE.md and the project's other
// conventions: the allowed imports, the restrictions on pure code, fuzz targets for decoders, and
// doc comments. It only parses the source, so it is fast and needs no build. The length of files
// and functions is left to code review.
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

// Module is the module path, with which the import paths of the project's own packages start.
const Module = "github.com/almanacdb/almanac"

// File is one parsed source file.
type File struct {
	Path      string // slash-separated, relative to the module's root
	Dir       string // the directory of Path, which identifies the package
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

// Tree is the parsed source of the module. Its files are sorted by path.
type Tree struct {
	Files []*File
	fset  *token.FileSet
}

// Violation is one breach of a rule.
type Violation struct {
	Where string // path:line
	What  string
}

// String formats the violation like a compiler error.
func (v Violation) String() string { return v.Where + ": " + v.What }

// Rule is a named check of a source tree.
type Rule struct {
	Name  string
	Check func(*Tree) []Violation
}

// All returns every rule.
func All() []Rule {
	return []Rule{
		{"layers", Layers},
		{"library imports", Libraries},
		{"protocol independence", Protocols},
		{"purity", Purity},
		{"dependency injection", Injection},
		{"exits and panics", Exits},
		{"no sleeping tests", Sleeps},
		{"property tests are seeded", Seeds},
		{"decoders are fuzzed", Fuzzed},
		{"goroutine leak checks", Leaks},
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
