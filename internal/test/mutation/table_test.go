package mutation

import (
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
)

const root = "../../.."

// Each original text must occur exactly once, no entries may overlap, and the result must be Go.
// If this test fails after you changed product code, update the entry that the error names.
func TestTableAppliesToProduct(t *testing.T) {
	overlay, err := Overlay(root, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(overlay)
	if err != nil {
		t.Fatal(err)
	}
	var files struct{ Replace map[string]string }
	if err := json.Unmarshal(text, &files); err != nil {
		t.Fatal(err)
	}
	if len(files.Replace) < 2 {
		t.Fatalf("the overlay replaces no product file: %s", text)
	}
	for original, mutated := range files.Replace {
		if _, err := os.Stat(original); err != nil {
			t.Errorf("the overlay adds a file instead of replacing one: %v", err)
		}
		if _, err := parser.ParseFile(token.NewFileSet(), mutated, nil, parser.SkipObjectResolution); err != nil {
			t.Errorf("the mutated %s does not parse: %v", original, err)
		}
	}
}

// hook matches the switch of a bug.
var hook = regexp.MustCompile(`mutation\.On\(mutation\.(\w+)\)`)

// A few bugs are injected into a test's model of the surrounding code, and not into the product.
// The switches of those are in the test itself.
func TestEveryBugHasASwitch(t *testing.T) {
	table, err := readTable(root)
	if err != nil {
		t.Fatal(err)
	}
	switches := make(map[string]string) // where each bug is switched
	collect := func(where, text string) {
		for _, m := range hook.FindAllStringSubmatch(text, -1) {
			switches[m[1]] = where
		}
	}
	for _, e := range table {
		collect(e.position, strings.Join(e.mutated, "\n"))
	}
	eachGoFile(t, func(file, source string) {
		if strings.HasSuffix(file, "_test.go") {
			collect(file, source)
		}
	})
	for _, bug := range bugNames(t) {
		if switches[bug] == "" {
			t.Errorf("neither the table nor a test calls On for the bug %s", bug)
		}
		delete(switches, bug)
	}
	for bug, where := range switches {
		t.Errorf("%s: bugs.go declares no bug %s", where, bug)
	}
}

// A bug that no test switches on would be listed, but never injected.
func TestEveryBugIsInjectedByATest(t *testing.T) {
	rows, err := os.ReadFile("found_test.go")
	if err != nil {
		t.Fatal(err)
	}
	injected := make(map[string]bool)
	collect := func(pattern, text string) {
		for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
			injected[m[1]] = true
		}
	}
	collect(`\{(\w+), "`, string(rows))
	eachGoFile(t, func(file, source string) {
		if strings.HasSuffix(file, "_test.go") && strings.Contains(source, selfImport) {
			collect(`mutation\.(\w+)`, hook.ReplaceAllString(source, ""))
		}
	})
	for _, bug := range bugNames(t) {
		if !injected[bug] {
			t.Errorf("no test injects the bug %s; see \"Add a mutation\" in CONTRIBUTING.md", bug)
		}
	}
}

func TestProductDoesNotImportThisPackage(t *testing.T) {
	eachGoFile(t, func(file, source string) {
		product := !strings.HasSuffix(file, "_test.go") && !strings.HasPrefix(file, "internal/test/")
		if product && strings.Contains(source, `"`+selfImport+`"`) {
			t.Errorf("%s imports package mutation; move the mutation to the table in %s/testdata", file, packageDir)
		}
	})
}

// bugNames returns the names of the Bug constants, in the order of their values.
func bugNames(t *testing.T) (names []string) {
	t.Helper()
	f, err := parser.ParseFile(token.NewFileSet(), "bugs.go", nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	ast.Inspect(f, func(n ast.Node) bool {
		if spec, ok := n.(*ast.ValueSpec); ok && spec.Names[0].IsExported() {
			names = append(names, spec.Names[0].Name)
		}
		return true
	})
	if len(names) != int(bugCount) {
		t.Fatalf("found %d constants in bugs.go, want %d", len(names), bugCount)
	}
	return names
}

// eachGoFile calls fn for each Go file of the repository outside this package. The path is relative
// to the root.
func eachGoFile(t *testing.T, fn func(file, source string)) {
	t.Helper()
	err := fs.WalkDir(os.DirFS(root), ".", func(file string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && (file == packageDir || file != "." && d.Name()[0] == '.' || d.Name() == "node_modules"):
			return fs.SkipDir
		case d.IsDir() || !strings.HasSuffix(file, ".go"):
			return nil
		}
		source, err := os.ReadFile(filepath.Join(root, file))
		fn(file, string(source))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestParseTable(t *testing.T) {
	got, err := parseTable("t.txt", "# comment\n\n== a/b.go\n-- import math\n-- original\n\tx\n\n\ty\n"+
		"-- mutated\n\tz\n\n# comment\n-- original\nu\n-- mutated\nv")
	want := []entry{
		{"t.txt:5", "a/b.go", []string{"math"}, []string{"\tx", "", "\ty"}, []string{"\tz"}},
		{"t.txt:13", "a/b.go", nil, []string{"u"}, []string{"v"}},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
}

func TestParseTableRejectsMalformedInput(t *testing.T) {
	for text, want := range map[string]string{
		"x":                                     `:1: the first entry must be preceded by "== FILE"`,
		"-- original\nx\n-- mutated\ny":         `:1: the first entry must be preceded by "== FILE"`,
		"== ../a.go":                            `:1: "../a.go" must be the path of a Go file`,
		"== ./a.go":                             `:1: "./a.go" must be the path of a Go file`,
		"== a.txt":                              `:1: "a.txt" must be the path of a Go file`,
		"== a.go\nx":                            `:1: text must follow`,
		"== a.go\n-- import math\nx":            `:2: text must follow`,
		"== a.go\n-- import math":               `:2: an import must be followed by an entry`,
		"== a.go\n-- import math\n== b.go":      `:2: an import must be followed by an entry`,
		"== a.go\n-- mutated\ny":                `:2: expected "== FILE"`,
		"== a.go\n-- originl\nx":                `:2: expected "== FILE"`,
		"== a.go\n-- original\n\n-- mutated\ny": `:2: the original text must not be empty`,
		"== a.go\n-- original\nx":               `:2: the original text must be followed by`,
		"== a.go\n-- original\nx\n-- original":  `:2: the original text must be followed by`,
		"== a.go\n-- original\nx\n-- mutated\n": `:2: the mutated text must not be empty`,
	} {
		if _, err := parseTable("t.txt", text); err == nil || !strings.Contains(err.Error(), "t.txt"+want) {
			t.Errorf("%q: got %v, want an error with %q", text, err, want)
		}
	}
}

func TestMutate(t *testing.T) {
	const source = "package p // comment\na\nb\n\tb\nc\nc\n"
	replace := func(original, mutated string, imports ...string) entry {
		return entry{"t.txt:1", "p.go", imports, strings.Split(original, "\n"), strings.Split(mutated, "\n")}
	}
	got, err := mutate(source, []entry{replace("b", "a", "math"), replace("a", "x\ny", "math")})
	want := `package p ; import "` + selfImport + `"; import "math"` + "\nx\ny\na\n\tb\nc\nc\n"
	if got != want || err != nil {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
	for want, entries := range map[string][]entry{
		"occurs 0 times": {replace("package", "x")},
		"occurs 2 times": {replace("c", "x")},
		"overlaps":       {replace("a\nb", "x"), replace("b\n\tb", "y")},
	} {
		if _, err := mutate(source, entries); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}
