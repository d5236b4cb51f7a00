package lint

import (
	"go/ast"
	"go/token"
	"path"
	"slices"
	"strings"
)

// PackageComments checks that each package has exactly one package comment.
func PackageComments(t *Tree) []Violation {
	var out []Violation
	commented := make(map[string]*File)
	files := t.product()
	for _, f := range files {
		if f.AST.Doc == nil {
			continue
		}
		if first := commented[f.Dir]; first != nil {
			out = append(out, t.at(f.AST, "package %s has a second package comment, the first is in %s",
				f.Dir, path.Base(first.Path)))
			continue
		}
		commented[f.Dir] = f
		want := "Package " + f.AST.Name.Name + " "
		if f.AST.Name.Name != "main" && !strings.HasPrefix(f.AST.Doc.Text(), want) {
			out = append(out, t.at(f.AST, "the package comment does not begin with %q", want))
		}
	}
	seen := make(map[string]bool)
	for _, f := range files {
		if commented[f.Dir] == nil && !seen[f.Dir] {
			seen[f.Dir] = true
			out = append(out, t.at(f.AST, "package %s has no package comment", f.Dir))
		}
	}
	return out
}

var bannedNames = []string{"util", "utils", "common", "types", "impl", "helpers", "misc", "shared"}

// PackageNames checks that no package has a generic name such as util.
func PackageNames(t *Tree) []Violation {
	var out []Violation
	seen := make(map[string]bool)
	for _, f := range t.Files {
		if slices.Contains(bannedNames, f.AST.Name.Name) && !seen[f.Dir] {
			seen[f.Dir] = true
			out = append(out, t.at(f.AST, "package name %q is too generic", f.AST.Name.Name))
		}
	}
	return out
}

// Documentation checks that every exported name of the product has a doc comment. The comment
// of a group covers all names in it, and the comment of a type covers its constants. Methods of
// unexported types need no comment, and neither do String, Error and Unwrap.
func Documentation(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.product() {
		if layerOf(f.Dir) == tests {
			continue
		}
		for _, decl := range f.AST.Decls {
			switch d := decl.(type) {
			case *ast.FuncDecl:
				if d.Doc == nil && d.Name.IsExported() && exportedReceiver(d) && !isWellKnownMethod(d) {
					out = append(out, t.at(d, "%s has no doc comment", funcName(d)))
				}
			case *ast.GenDecl:
				out = append(out, t.undocumented(d)...)
			}
		}
	}
	return out
}

func (t *Tree) undocumented(d *ast.GenDecl) []Violation {
	if d.Doc != nil || d.Tok == token.IMPORT || isEnumeration(d) {
		return nil
	}
	var out []Violation
	for _, spec := range d.Specs {
		var names []*ast.Ident
		var documented bool
		switch s := spec.(type) {
		case *ast.TypeSpec:
			names, documented = []*ast.Ident{s.Name}, s.Doc != nil || s.Comment != nil
		case *ast.ValueSpec:
			names, documented = s.Names, s.Doc != nil || s.Comment != nil
		}
		for _, n := range names {
			if n.IsExported() && !documented {
				out = append(out, t.at(n, "%s has no doc comment", n.Name))
			}
		}
	}
	return out
}

// isEnumeration reports whether d declares constants of an exported named type.
func isEnumeration(d *ast.GenDecl) bool {
	if d.Tok != token.CONST || len(d.Specs) == 0 {
		return false
	}
	first, ok := d.Specs[0].(*ast.ValueSpec)
	return ok && first.Type != nil && ast.IsExported(typeName(first.Type))
}

func exportedReceiver(fn *ast.FuncDecl) bool {
	return fn.Recv == nil || len(fn.Recv.List) == 0 || ast.IsExported(typeName(fn.Recv.List[0].Type))
}

func isWellKnownMethod(fn *ast.FuncDecl) bool {
	return fn.Recv != nil && slices.Contains([]string{"String", "Error", "Unwrap"}, fn.Name.Name)
}
