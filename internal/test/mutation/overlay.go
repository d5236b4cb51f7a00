package mutation

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const selfImport = "github.com/almanacdb/almanac/" + packageDir

// Overlay applies the mutation table to the repository at root, and writes the mutated files below
// dir. It returns the path of the JSON file to pass to the go command's -overlay flag. The mutated
// files depend only on the repository, not on dir, so Go's build cache works across calls.
func Overlay(root, dir string) (string, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return "", err
	}
	if dir, err = filepath.Abs(dir); err != nil {
		return "", err
	}
	table, err := readTable(root)
	if err != nil {
		return "", err
	}
	files, err := mutateFiles(root, table)
	if err != nil {
		return "", err
	}
	files[packageDir+"/built.go"] = "package mutation\n\nconst Built = true\n"

	replace := make(map[string]string)
	for file, text := range files {
		mutated := filepath.Join(dir, file)
		if err := os.MkdirAll(filepath.Dir(mutated), 0o755); err != nil {
			return "", err
		}
		if err := os.WriteFile(mutated, []byte(text), 0o644); err != nil {
			return "", err
		}
		replace[filepath.Join(root, file)] = mutated
	}
	text, err := json.Marshal(struct{ Replace map[string]string }{replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o644)
}

// mutateFiles returns the mutated source of each file that the table names. Its error lists the
// problems of all files.
func mutateFiles(root string, table []entry) (map[string]string, error) {
	byFile := make(map[string][]entry)
	for _, e := range table {
		byFile[e.file] = append(byFile[e.file], e)
	}
	files := make(map[string]string)
	var errs []error
	for _, file := range slices.Sorted(maps.Keys(byFile)) {
		source, err := os.ReadFile(filepath.Join(root, file))
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", byFile[file][0].position, err))
			continue
		}
		files[file], err = mutate(string(source), byFile[file])
		errs = append(errs, err)
	}
	return files, errors.Join(errs...)
}

// mutate applies entries to the source of one file. It locates all of them in the unchanged source,
// so their order in the table does not matter.
func mutate(source string, entries []entry) (string, error) {
	type match struct {
		entry
		start int // index of the first original line
	}
	lines := strings.Split(source, "\n")
	imports := []string{selfImport}
	var matches []match
	var errs []error
	for _, e := range entries {
		starts := occurrences(lines, e.original)
		if len(starts) != 1 {
			errs = append(errs, fmt.Errorf("%s: the original text must occur exactly once in %s, but occurs %d times",
				e.position, e.file, len(starts)))
			continue
		}
		matches, imports = append(matches, match{e, starts[0]}), append(imports, e.imports...)
	}
	if len(errs) > 0 {
		return "", errors.Join(errs...)
	}

	slices.SortStableFunc(matches, func(a, b match) int { return cmp.Compare(a.start, b.start) })
	var out []string
	next := 0 // the first line that has been neither copied nor replaced
	for i, m := range matches {
		if m.start < next {
			return "", fmt.Errorf("%s: the entry overlaps the entry at %s; merge the two",
				m.position, matches[i-1].position)
		}
		out = append(append(out, lines[next:m.start]...), m.mutated...)
		next = m.start + len(m.original)
	}
	out = append(out, lines[next:]...)

	// Add the imports to the line of the package clause, which works for any form of import block.
	clause := slices.IndexFunc(out, func(line string) bool { return strings.HasPrefix(line, "package ") })
	if clause < 0 {
		return "", fmt.Errorf("%s has no package clause", entries[0].file)
	}
	out[clause], _, _ = strings.Cut(out[clause], "//")
	slices.Sort(imports)
	for _, path := range slices.Compact(imports) {
		out[clause] += fmt.Sprintf("; import %q", path)
	}
	return strings.Join(out, "\n"), nil
}

// occurrences returns each index of lines at which the lines of text start.
func occurrences(lines, text []string) (starts []int) {
	for i := 0; i+len(text) <= len(lines); i++ {
		if slices.Equal(lines[i:i+len(text)], text) {
			starts = append(starts, i)
		}
	}
	return starts
}
