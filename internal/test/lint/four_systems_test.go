package lint

import (
	"go/ast"
	"regexp"
	"strings"
	"testing"
)

// Each feature of the page must name an existing package and test. Its commands must appear in the
// page's blocks, which TestFourSystemsPage in internal/test/e2e runs.
func TestFourSystemsPageNamesExistingCode(t *testing.T) {
	packages := make(map[string]bool)
	tests := make(map[string]bool)
	for _, f := range source(t).Files {
		packages[strings.TrimPrefix(f.Dir, "internal/")] = true
		for _, decl := range f.AST.Decls {
			if function, ok := decl.(*ast.FuncDecl); ok && f.Test {
				tests[function.Name.Name] = true
			}
		}
	}
	page := document(t, "docs/getting-started/four-systems.md")
	script := strings.Join(regexp.MustCompile("(?s)```sh\n.*?```").FindAllString(page, -1), "")
	featureRow := regexp.MustCompile(`(?m)^\| ([^|]+) \|([^|]+)\| ([^|]+) \| ([^|]+) \|$`)
	for _, system := range []string{"CronosDB", "go-craq", "GolemDB", "RaftrixDB"} {
		rows := featureRow.FindAllStringSubmatch(section(t, page, system), -1)
		if len(rows) < 2 {
			t.Errorf("%s has no table of features", system)
		}
		for _, row := range rows {
			feature := row[1]
			if feature == "feature" {
				continue // the table's header
			}
			for _, command := range codeSpans.FindAllString(row[2], -1) {
				if !strings.Contains(script, strings.Trim(command, "`")) {
					t.Errorf("%s: no block runs %s", feature, command)
				}
			}
			if !packages[strings.Trim(row[3], "`")] {
				t.Errorf("%s: there is no package %s", feature, row[3])
			}
			if !tests[strings.Trim(row[4], "`")] {
				t.Errorf("%s: there is no test %s", feature, row[4])
			}
		}
	}
}
