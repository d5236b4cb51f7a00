package mutation

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"
)

// packageDir is the directory of this package, relative to the root of the repository.
const packageDir = "internal/test/mutation"

// An entry of the mutation table replaces some lines of a product file.
type entry struct {
	position string   // file and line of the entry in the table, for error messages
	file     string   // relative to the root of the repository, with slashes
	imports  []string // import paths that only the mutated lines need
	original []string
	mutated  []string
}

// readTable returns all entries of the mutation table in the repository at root.
func readTable(root string) ([]entry, error) {
	dir := path.Join(packageDir, "testdata")
	files, err := os.ReadDir(filepath.Join(root, dir))
	if err != nil {
		return nil, fmt.Errorf("cannot read the mutation table; %q must be the root of the repository: %w", root, err)
	}
	var table []entry
	for _, f := range files {
		if path.Ext(f.Name()) != ".txt" {
			continue
		}
		name := path.Join(dir, f.Name())
		text, err := os.ReadFile(filepath.Join(root, name))
		if err != nil {
			return nil, err
		}
		entries, err := parseTable(name, string(text))
		if err != nil {
			return nil, err
		}
		table = append(table, entries...)
	}
	return table, nil
}

// parseTable parses one file of the table. The package comment describes the format.
func parseTable(name, text string) ([]entry, error) {
	var entries []entry
	var file string
	var imports []string // for the next entry
	sections, err := splitSections(name, text)
	if err != nil {
		return nil, err
	}
	for i := 0; i < len(sections); i++ {
		s := sections[i]
		target, isFile := strings.CutPrefix(s.header, "== ")
		importPath, isImport := strings.CutPrefix(s.header, "-- import ")
		switch {
		case (isFile || isImport) && len(s.lines) > 0:
			err = errors.New(`text must follow "-- original" or "-- mutated"`)
		case isFile && (!filepath.IsLocal(target) || path.Clean(target) != target || path.Ext(target) != ".go"):
			err = fmt.Errorf("%q must be the path of a Go file, relative to the root of the repository", target)
		case isFile:
			file = target
		case file == "":
			err = errors.New(`the first entry must be preceded by "== FILE"`)
		case isImport && (i+1 == len(sections) || !strings.HasPrefix(sections[i+1].header, "-- ")):
			err = errors.New("an import must be followed by an entry")
		case isImport:
			imports = append(imports, importPath)
		case s.header != "-- original":
			err = fmt.Errorf(`expected "== FILE", "-- import PATH" or "-- original", but found %q`, s.header)
		case len(s.lines) == 0:
			err = errors.New("the original text must not be empty")
		case i+1 == len(sections) || sections[i+1].header != "-- mutated":
			err = errors.New(`the original text must be followed by "-- mutated"`)
		case len(sections[i+1].lines) == 0:
			err = errors.New("the mutated text must not be empty")
		default:
			i++
			entries = append(entries, entry{s.position, file, imports, s.lines, sections[i].lines})
			imports = nil
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.position, err)
		}
	}
	return entries, nil
}

// A section is a header line, which starts with "==" or "--", and the lines up to the next header.
type section struct {
	position string
	header   string
	lines    []string
}

// splitSections divides a file of the table into sections. It drops comments, and the empty lines
// at the end of each section.
func splitSections(name, text string) ([]section, error) {
	var sections []section
	for i, line := range strings.Split(text, "\n") {
		position := fmt.Sprintf("%s:%d", name, i+1)
		switch {
		case strings.HasPrefix(line, "#"):
		case strings.HasPrefix(line, "==") || strings.HasPrefix(line, "--"):
			sections = append(sections, section{position: position, header: strings.TrimSpace(line)})
		case len(sections) > 0:
			s := &sections[len(sections)-1]
			s.lines = append(s.lines, line)
		case line != "":
			return nil, fmt.Errorf(`%s: the first entry must be preceded by "== FILE"`, position)
		}
	}
	for i := range sections {
		s := &sections[i]
		for len(s.lines) > 0 && s.lines[len(s.lines)-1] == "" {
			s.lines = s.lines[:len(s.lines)-1]
		}
	}
	return sections, nil
}
