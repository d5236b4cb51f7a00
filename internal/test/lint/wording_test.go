package lint

import (
	"go/ast"
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"
)

// unclearPhrases maps phrases that readers misunderstand to the terms that replace them.
var unclearPhrases = []struct{ pattern, use string }{
	{`(no|some|every|any)body|whoever`, "the actor: the client, the leader, another transaction"},
	{`he|him|his|himself`, "the user, the caller, it"},
	{`anew`, "again, restart, recreate"},
	{`under way`, "in flight, in progress"},
	{`for good|for ever`, "permanently, forever"},
	{`(go|goes|going|went) on`, "continue, resume, proceed"},
	{`orderers?`, "leader"},
	{`stamps?`, "timestamp"},
	{`hand(s|ed|ing)?[ -]outs?`, "deliver, delivery, dispatch"},
	{`exists already`, "already exists"},
	{`(is|are) not negative`, "must not be negative"},
	{`who may do what`, "permissions, access control"},
	{`access is (on|off)`, "access control is enabled, disabled"},
	{`stands? (in the|behind)`, "is stored in, appears in, follows"},
	{`judg(e|es|ed|ing)`, "authorize, validate, classify, check"},
	{`(a|first|later|earlier|each|next) try`, "attempt, retry"},
	{`time is over`, "the deadline expires"},
	{`sorted files?`, "SSTable"},
	{`worst of a hundred|99 % within`, "p99"},
	{`needs? a person`, "needs attention"},
}

// unclear has one group for each phrase.
var unclear = func() *regexp.Regexp {
	var groups []string
	for _, p := range unclearPhrases {
		pattern := strings.NewReplacer("(", "(?:", " ", `\s`).Replace(p.pattern)
		groups = append(groups, "("+pattern+")")
	}
	return regexp.MustCompile(`(?i)\b(?:` + strings.Join(groups, "|") + `)\b`)
}()

// codeSpans matches Markdown code spans, which may quote released names that cannot change.
var codeSpans = regexp.MustCompile("`[^`\n]+`")

// unclearIn describes each unclear phrase in a text.
func unclearIn(text string) (found []string) {
	text = codeSpans.ReplaceAllString(text, "_")
	for _, m := range unclear.FindAllStringSubmatch(text, -1) {
		for i, p := range unclearPhrases {
			if m[i+1] != "" {
				found = append(found, strconv.Quote(m[0])+": use "+p.use)
			}
		}
	}
	return found
}

func TestUnclearPhrasesAreDetected(t *testing.T) {
	for text, want := range map[string]int{
		"--count is not negative":                   1,
		"Nobody locks himself out":                  2,
		"the writes that are under\nway":            1,
		"the event is handed out":                   1,
		"the label `orderer` counts reads":          0,
		"the timestamp of the header, with a retry": 0,
	} {
		if got := unclearIn(text); len(got) != want {
			t.Errorf("%q has %d unclear phrases, want %d: %v", text, len(got), want, got)
		}
	}
}

// Help texts, errors and log messages are the string constants that contain a space.
func TestMessagesAndCommentsUseStandardTerms(t *testing.T) {
	tree := source(t)
	for _, f := range tree.product() {
		report := func(n ast.Node, text string) {
			for _, found := range unclearIn(text) {
				t.Error(tree.at(n, "%s", found))
			}
		}
		for _, c := range f.AST.Comments {
			report(c, c.Text())
		}
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if lit, ok := n.(*ast.BasicLit); ok && lit.Kind == token.STRING && strings.Contains(lit.Value, " ") {
				if text, _ := strconv.Unquote(lit.Value); !releasedOutput[text] {
					report(lit, text)
				}
			}
			return true
		})
	}
}

// releasedOutput lists the texts that a release printed to a pipe. Scripts may depend on them.
var releasedOutput = map[string]bool{"access is on": true}

func TestDocumentsUseStandardTerms(t *testing.T) {
	err := fs.WalkDir(os.DirFS("../../.."), ".", func(p string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && p != "." && (strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules" || d.Name() == "dist") {
			return fs.SkipDir
		}
		switch path.Ext(p) {
		case ".md", ".proto", ".html", ".js":
			for _, found := range unclearIn(document(t, p)) {
				t.Errorf("%s: %s", p, found)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

// Comments wrap at 100 columns and code at 120, where a tab counts as four. Lines with a raw string
// and indented examples in comments are exempt, because breaking them would change them.
func TestLinesAreWrapped(t *testing.T) {
	tree := source(t)
	for _, f := range tree.product() {
		exempt := make(map[int]bool)
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if lit, ok := n.(*ast.BasicLit); ok && strings.HasPrefix(lit.Value, "`") {
				for l := tree.fset.Position(lit.Pos()).Line; l <= tree.fset.Position(lit.End()).Line; l++ {
					exempt[l] = true
				}
			}
			return true
		})
		for i, line := range strings.Split(document(t, f.Path), "\n") {
			limit := 120
			if strings.HasPrefix(strings.TrimSpace(line), "// ") {
				limit = 100
			}
			width := utf8.RuneCountInString(line) + 3*strings.Count(line, "\t")
			if width > limit && !exempt[i+1] && !strings.Contains(line, "//\t") {
				t.Errorf("%s:%d has %d columns; the limit is %d", f.Path, i+1, width, limit)
			}
		}
	}
}
