package lint

import (
	"go/ast"
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// These tests check that the documents match the code. A list in a document must be complete.

func document(t *testing.T, name string) string {
	t.Helper()
	b, err := os.ReadFile("../../../" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// loadSource parses the module once for all tests.
var loadSource = sync.OnceValues(func() (*Tree, error) { return Load(os.DirFS("../../..")) })

func source(t *testing.T) *Tree {
	t.Helper()
	tree, err := loadSource()
	if err != nil {
		t.Fatal(err)
	}
	return tree
}

// section returns the text under a heading, up to the next heading of the same level.
func section(t *testing.T, text, heading string) string {
	t.Helper()
	_, rest, ok := strings.Cut(text, "\n## "+heading+"\n")
	if !ok {
		t.Fatalf("there is no section %q", heading)
	}
	body, _, _ := strings.Cut(rest, "\n## ")
	return body
}

func TestEveryPackageIsOnTheMap(t *testing.T) {
	text := section(t, document(t, "ARCHITECTURE.md"), "Layers")
	exists := make(map[string]bool)
	for _, f := range source(t).Files {
		exists[f.Dir] = true
	}
	listed := make(map[string]bool)
	for _, row := range regexp.MustCompile("(?m)^\\| `([a-z/]+)` \\| ([^|]*) \\|").FindAllStringSubmatch(text, -1) {
		for name := range strings.FieldsSeq(row[2]) {
			dir := row[1] + "/" + strings.Trim(name, "`")
			if listed[dir] = true; !exists[dir] {
				t.Errorf("ARCHITECTURE.md lists %s, which does not exist", dir)
			}
		}
	}
	for dir := range exists {
		if layer := layerOf(dir); layer <= harness && !listed[dir] ||
			isUnder(dir, "internal/test") && path.Dir(dir) == "internal/test" && !listed[dir] {
			t.Errorf("ARCHITECTURE.md does not list %s", dir)
		}
	}
}

func TestEveryDesignNoteIsOnTheMap(t *testing.T) {
	text := document(t, "ARCHITECTURE.md")
	notes, err := fs.Glob(os.DirFS("../../.."), "internal/*/*/DESIGN.md")
	if err != nil || len(notes) == 0 {
		t.Fatalf("found %d design notes: %v", len(notes), err)
	}
	for _, note := range notes {
		if !strings.Contains(text, "("+note+")") {
			t.Errorf("ARCHITECTURE.md does not link to %s", note)
		}
	}
}

func TestEveryFailureIsListed(t *testing.T) {
	text := section(t, document(t, "docs/developing/errors-and-retries.md"), "How errors travel")
	for k := fault.Kind(1); !strings.HasPrefix(k.String(), "kind_"); k++ {
		if !strings.Contains(text, "`"+k.String()+"`") {
			t.Errorf("docs/developing/errors-and-retries.md does not say how %s travels", k)
		}
	}
}

func TestEveryMethodAndFamilyIsListed(t *testing.T) {
	const methods, formats = "internal/network/wire/README.md", "docs/internals/formats.md"
	for _, list := range []struct{ dir, prefix, page, text string }{
		{"internal/network/wire", "Method", methods, document(t, methods)},
		{"internal/core/keys", "Family", formats, section(t, document(t, formats), "On disk")},
	} {
		found := 0
		for _, name := range constants(source(t), list.dir, list.prefix) {
			found++
			if !strings.Contains(list.text, "`"+name+"`") {
				t.Errorf("%s lacks %s", list.page, name)
			}
		}
		if found < 10 {
			t.Errorf("only %d constants %s… found in %s", found, list.prefix, list.dir)
		}
	}
}

// constants returns the names of a package's constants that begin with a prefix.
func constants(tree *Tree, dir, prefix string) (list []string) {
	for _, f := range tree.product() {
		if f.Dir != dir {
			continue
		}
		for _, decl := range f.AST.Decls {
			d, ok := decl.(*ast.GenDecl)
			if !ok {
				continue
			}
			for _, spec := range d.Specs {
				v, ok := spec.(*ast.ValueSpec)
				if ok && d.Tok.String() == "const" && strings.HasPrefix(v.Names[0].Name, prefix) {
					list = append(list, v.Names[0].Name)
				}
			}
		}
	}
	return list
}

// Each Go code block of these pages must also appear in a test file, so that it is known to
// compile. It may be indented there as the body of a function.
func TestCodeOfPagesCompiles(t *testing.T) {
	for page, source := range map[string]string{
		"README.md":                       "almanactest/readme_test.go",
		"docs/developing/flow-control.md": "almanactest/flow_test.go",
		"docs/developing/go-client.md":    "client/manual_test.go",
		"docs/developing/postgresql.md":   "internal/connector/outbox/manual_test.go",
		"docs/developing/transactions.md": "client/recipes_test.go",
	} {
		example := document(t, source)
		blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(document(t, page), -1)
		if len(blocks) == 0 {
			t.Errorf("%s has no Go code", page)
		}
		for _, b := range blocks {
			if !strings.Contains(example, b[1]) && !strings.Contains(strings.ReplaceAll(example, "\n\t", "\n"), b[1]) {
				t.Errorf("%s lacks %s's\n%s", source, page, b[1])
			}
		}
	}
}

// anchors returns the link fragments that GitHub generates from the headings of a page.
func anchors(page string) map[string]bool {
	names := make(map[string]bool)
	for line := range strings.Lines(page) {
		if title := strings.TrimLeft(line, "#"); title != line {
			words := regexp.MustCompile(`[^\p{L}\p{N} _-]`).
				ReplaceAllString(strings.ToLower(strings.TrimSpace(title)), "")
			names[strings.ReplaceAll(words, " ", "-")] = true
		}
	}
	return names
}

// Links between files must point to existing files and headings.
func TestLinks(t *testing.T) {
	root := os.DirFS("../../..")
	link := regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]*))?\)`)
	goCode := regexp.MustCompile("(?s)```go\n.*?```") // a call of a generic function looks like a link
	err := fs.WalkDir(root, ".", func(p string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && p != "." && (strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules") {
			return fs.SkipDir
		}
		if d.IsDir() || path.Ext(p) != ".md" {
			return nil
		}
		text, err := fs.ReadFile(root, p)
		if err != nil {
			return err
		}
		for _, m := range link.FindAllStringSubmatch(goCode.ReplaceAllString(string(text), ""), -1) {
			to := p
			if m[1] != "" {
				to = path.Join(path.Dir(p), m[1])
			}
			if _, err := fs.Stat(root, to); err != nil {
				t.Errorf("%s links to %s: %v", p, m[1], err)
			} else if target, _ := fs.ReadFile(root, to); m[2] != "" && !anchors(string(target))[m[2]] {
				t.Errorf("%s links to %s, which has no heading #%s", p, to, m[2])
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
