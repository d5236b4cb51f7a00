package lint

import (
	"go/ast"
	"regexp"
	"slices"
	"strings"
)

// decoderName matches the names of decoders, which are the functions that convert bytes or a string
// into values.
var decoderName = regexp.MustCompile(`^(Decode|decode|Parse|parse|Unmarshal)([A-Z]|$)`)

// parsers lists, by import path, the library functions that only decoders and the methods of
// codec.Reader may call. Code that parses input therefore has a decoder's name, and needs a fuzz
// target.
var parsers = map[string][]string{
	"encoding/json":                    {"Unmarshal", "NewDecoder"},
	"encoding/binary":                  {"Uvarint", "Varint"},
	"google.golang.org/protobuf/proto": {"Unmarshal"},
}

// unfuzzedAllowed lists the exceptions to Fuzzed by file and function, each with its reason.
var unfuzzedAllowed = map[string]string{}

// Fuzzed checks that every decoder has a fuzz target: a test file that declares fuzz targets must
// mention the function. For a method, the tests of the package must also mention its type.
func Fuzzed(t *Tree) []Violation {
	fuzzed, tested := make(map[string]bool), make(map[string]bool) // both are keyed by directory and identifier
	for _, f := range t.Files {
		if !f.Test {
			continue
		}
		target := declaresTarget(f)
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if id, ok := n.(*ast.Ident); ok {
				tested[f.Dir+" "+id.Name] = true
				fuzzed[f.Dir+" "+id.Name] = fuzzed[f.Dir+" "+id.Name] || target
			}
			return true
		})
	}
	var out []Violation
	for _, f := range t.product() {
		if layerOf(f.Dir) == tests {
			continue
		}
		for _, decl := range f.AST.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok || unfuzzedAllowed[f.Path+" "+funcName(fn)] != "" {
				continue
			}
			if !isDecoder(fn) {
				out = append(out, t.strayParsers(f, fn)...)
				continue
			}
			ok = fuzzed[f.Dir+" "+fn.Name.Name]
			if fn.Recv != nil {
				ok = ok && tested[f.Dir+" "+typeName(fn.Recv.List[0].Type)]
			}
			if !ok {
				out = append(out, t.at(fn, "%s is a decoder, but has no fuzz target", funcName(fn)))
			}
		}
	}
	return out
}

func declaresTarget(f *File) bool {
	return slices.ContainsFunc(f.AST.Decls, func(d ast.Decl) bool {
		fn, ok := d.(*ast.FuncDecl)
		return ok && fn.Recv == nil && strings.HasPrefix(fn.Name.Name, "Fuzz")
	})
}

// isDecoder reports whether a function has a decoder's name and takes bytes or a string.
func isDecoder(fn *ast.FuncDecl) bool {
	return decoderName.MatchString(fn.Name.Name) && slices.ContainsFunc(fn.Type.Params.List, func(p *ast.Field) bool {
		switch e := p.Type.(type) {
		case *ast.ArrayType:
			return typeName(e.Elt) == "byte"
		case *ast.SelectorExpr:
			return e.Sel.Name == "BufferSlice" // gRPC's type for received bytes
		default:
			return typeName(e) == "string"
		}
	})
}

// strayParsers finds calls of parsers in a function that is not a decoder.
func (t *Tree) strayParsers(f *File, fn *ast.FuncDecl) []Violation {
	if decoderName.MatchString(fn.Name.Name) ||
		f.Dir == "internal/core/codec" && fn.Recv != nil && typeName(fn.Recv.List[0].Type) == "Reader" {
		return nil
	}
	var out []Violation
	names := packageNames(f)
	ast.Inspect(fn, func(n ast.Node) bool {
		if sel, ok := n.(*ast.SelectorExpr); ok {
			if p, name := qualifiedName(names, sel); slices.Contains(parsers[p], name) {
				out = append(out, t.at(n, "%s calls %s.%s, so its name must start with decode or parse",
					funcName(fn), p, name))
			}
		}
		return true
	})
	return out
}
