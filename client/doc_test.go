package client

import (
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func parseDocumentation(t *testing.T) *doc.Package {
	t.Helper()
	names, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	positions := token.NewFileSet()
	var files []*ast.File
	for _, name := range names {
		file, err := parser.ParseFile(positions, name, nil, parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, file)
	}
	p, err := doc.NewFromFiles(positions, files, "client")
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestPackageCommentLeadsWithKeysTasksAndWorkflows(t *testing.T) {
	headings := regexp.MustCompile(`(?m)^# .*`).FindAllString(parseDocumentation(t).Doc, 3)
	if got := strings.Join(headings, " "); got != "# Keys # Tasks # Workflows" {
		t.Errorf("the first headings are %s", got)
	}
}
