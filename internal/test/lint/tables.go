package lint

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"os"
	"regexp"
	"strings"
)

// SyncTables checks that a Markdown file has the given table under each heading. With rewrite, it
// updates the file instead.
func SyncTables(path string, tables map[string]string, rewrite bool) error {
	page, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	want := string(page)
	for heading, table := range tables {
		if want, err = InsertTable(want, heading, table); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	if rewrite {
		return os.WriteFile(path, []byte(want), 0o644)
	}
	if want != string(page) {
		return fmt.Errorf("%s does not match the code", path)
	}
	return nil
}

// InsertTable returns the Markdown page with the first table under the heading replaced by table.
func InsertTable(page, heading, table string) (string, error) {
	start := strings.Index(page, "\n## "+heading+"\n")
	if start < 0 {
		return "", fmt.Errorf("there is no section %q", heading)
	}
	end := len(page)
	if next := strings.Index(page[start+1:], "\n## "); next >= 0 {
		end = start + 1 + next
	}
	first := strings.Index(page[start:end], "\n|")
	if first < 0 {
		return "", fmt.Errorf("section %q has no table", heading)
	}
	first += start + 1
	last := first
	for strings.HasPrefix(page[last:], "|") {
		line, _, _ := strings.Cut(page[last:], "\n")
		last = min(last+len(line)+1, len(page))
	}
	return page[:first] + table + page[last:], nil
}

var flagName = regexp.MustCompile("`?(--[a-z][a-z-]*)`?")

// Row returns one row of a Markdown table, with command-line flags formatted as code.
func Row(cells ...string) string {
	return "| " + flagName.ReplaceAllString(strings.Join(cells, " | "), "`$1`") + " |\n"
}

// Constant returns the value of a constant whose expression has only literals.
func (t *Tree) Constant(dir, name string) (int64, error) {
	for _, f := range t.Files {
		if f.Dir != dir || f.Test {
			continue
		}
		for _, decl := range f.AST.Decls {
			d, ok := decl.(*ast.GenDecl)
			if !ok || d.Tok != token.CONST {
				continue
			}
			for _, spec := range d.Specs {
				v := spec.(*ast.ValueSpec)
				if v.Names[0].Name != name || len(v.Values) == 0 {
					continue
				}
				value, err := types.Eval(token.NewFileSet(), nil, token.NoPos, types.ExprString(v.Values[0]))
				if err != nil {
					return 0, err
				}
				n, _ := constant.Int64Val(constant.ToInt(value.Value))
				return n, nil
			}
		}
	}
	return 0, fmt.Errorf("there is no constant %s in %s", name, dir)
}
