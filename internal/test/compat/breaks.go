package compat

import (
	_ "embed" // for version
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
)

//go:embed testdata/version.txt
var version string

// UpgradeSection returns the title of the changelog's section that names the breaks since the last
// release.
func UpgradeSection() string { return "Upgrading from " + strings.TrimSpace(version) }

// NamedBreaks is the set of texts that stand in backticks in the [UpgradeSection]. The comparisons
// with the last release accept a removal or a change only if its name is one of them:
//
//   - for Go and protobuf, `Name` or `Type.Member`, without a package;
//   - for a command, `almanac topic list`, and for a flag, `--limit`, which also covers the lines
//     of session.txt that were deleted with it;
//   - for a field of a JSON response, its path, as in `policy.mode`;
//   - for an exit code, a status or a reason, the line of session.txt that has another one.
type NamedBreaks map[string]bool

var codeSpan = regexp.MustCompile("`([^`]+)`")

// ReadNamedBreaks reads a changelog. If that lacks the section, it names no break.
func ReadNamedBreaks(path string) (NamedBreaks, error) {
	changelog, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	named := NamedBreaks{}
	inSection := false
	for line := range strings.Lines(string(changelog)) {
		isSubsection := strings.HasPrefix(line, "####")
		if strings.HasPrefix(line, "#") && !isSubsection {
			inSection = strings.TrimSpace(line) == "### "+UpgradeSection()
		}
		if !inSection {
			continue
		}
		for _, m := range codeSpan.FindAllStringSubmatch(line, -1) {
			named[m[1]] = true
		}
	}
	return named, nil
}

// Unnamed returns the lines of a report of buf or apidiff whose breaks are not named. Each line of
// apidiff starts with its package and a colon.
func (n NamedBreaks) Unnamed(report string) (unnamed []string) {
	for line := range strings.Lines(report) {
		line = strings.TrimSpace(line)
		switch name := brokenName(line); {
		case name == "":
			unnamed = append(unnamed, line)
		case !n[name]:
			unnamed = append(unnamed, fmt.Sprintf("`%s`: %s", name, line))
		}
	}
	return unnamed
}

var (
	goBreak = regexp.MustCompile(`^[a-z0-9/]+: ([\w.]+)[:,]`)
	// goDecoration matches the type parameters in a name, and the marks of a pointer receiver.
	goDecoration = regexp.MustCompile(`\[[^]]*]|[(*)]`)
	protoMember  = regexp.MustCompile(`(?:RPC|with name) "(\w+)" on (?:service|message) "([\w.]+)"`)
	protoType    = regexp.MustCompile(`(?i)(?:service|message|enum) "([\w.]+)"`)
)

// brokenName returns the name that a line of a report concerns, or "" if it has none.
func brokenName(line string) string {
	if m := goBreak.FindStringSubmatch(goDecoration.ReplaceAllString(line, "")); m != nil {
		return m[1]
	}
	if m := protoMember.FindStringSubmatch(line); m != nil {
		return m[2] + "." + m[1]
	}
	if m := protoType.FindStringSubmatch(line); m != nil {
		return m[1]
	}
	return ""
}

// Unbroken returns what must remain of a release's list, apart from the named breaks. A named
// command that still exists keeps its flags, because a changelog also names commands in its advice.
func (n NamedBreaks) Unbroken(released, now List) (rest List) {
	for _, line := range released {
		name, words, _ := strings.Cut(line, "\t")
		exists := slices.ContainsFunc(now, func(l string) bool { return strings.HasPrefix(l, name+"\t") })
		if !exists && (n[name] || n.namesFlagOf(name)) {
			continue
		}
		kept := slices.DeleteFunc(strings.Fields(words), func(word string) bool { return n[wordName(name, word)] })
		rest = append(rest, name+"\t"+strings.Join(kept, " "))
	}
	return rest
}

// namesFlagOf reports whether a line of session.txt passes a flag that the changelog names.
func (n NamedBreaks) namesFlagOf(line string) bool {
	return slices.ContainsFunc(strings.Fields(line), func(word string) bool {
		return strings.HasPrefix(word, "--") && n[word]
	})
}

// wordName returns the name by which the changelog refers to a word in a line of a [List].
func wordName(lineName, word string) string {
	key, value, hasValue := strings.Cut(word, "=")
	switch {
	case !hasValue: // a field with its type, or a header
		field, _, _ := strings.Cut(word, ":")
		return field
	case strings.HasPrefix(key, "--"):
		return key
	case strings.HasPrefix(key, "-"): // a shorthand, whose value is its flag
		return value
	}
	return lineName
}
