package compat

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// namedIn returns the breaks of a changelog that has a name in the section of the last release, and
// another name outside it.
func namedIn(t *testing.T, inside, outside string) NamedBreaks {
	t.Helper()
	changelog := "### Features\n\n`" + outside + "`\n\n" +
		"### " + UpgradeSection() + "\n\n#### 1. A step\n\n| use `" + inside + "` | Replace " + outside + ". |\n\n" +
		"### Upgrading from 0.1.0\n\n`" + outside + "`\n"
	path := filepath.Join(t.TempDir(), "CHANGELOG.md")
	err := os.WriteFile(path, []byte(changelog), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	named, err := ReadNamedBreaks(path)
	if err != nil {
		t.Fatal(err)
	}
	return named
}

func TestNamedBreaksAcceptOnlyTheirOwnChangesOfTheAPI(t *testing.T) {
	const buf = "api/almanac/v1/a.proto:9:1:"
	for name, line := range map[string]string{
		"Sleep":             "client: Sleep: removed",
		"KV.In":             "client: (*KV).In: removed",
		"KV.Get":            "client: (*KV).Get, method set of *Client: removed",
		"Task.RunAll":       "client: Task[A, R].RunAll: removed",
		"RangeOptions.Read": "client: RangeOptions.Read: changed from int to []int",
		"Jobs.Retry":        buf + `Previously present RPC "Retry" on service "Jobs" was deleted.`,
		"Group.name":        buf + `Previously present field "1" with name "name" on message "Group" was deleted.`,
		"JobState":          buf + `Previously present enum value "3" on enum "JobState" was deleted.`,
	} {
		if unnamed := namedIn(t, name, "other").Unnamed(line + "\n"); len(unnamed) > 0 {
			t.Errorf("the changelog names %s, but the check reports %q", name, unnamed)
		}
		owner, _, isMember := strings.Cut(name, ".")
		similar := []string{name + "s", "Other." + name}
		if isMember {
			similar = append(similar, owner)
		}
		for _, other := range similar {
			if len(namedIn(t, other, name).Unnamed(line+"\n")) != 1 {
				t.Errorf("the name %s makes the check accept %s", other, line)
			}
		}
	}
	if len(namedIn(t, "syntax", "other").Unnamed(buf+"syntax error\n")) != 1 {
		t.Error("the check accepts a line without a name")
	}
}

func TestNamedBreaksAcceptOnlyTheirOwnChangesOfTheCommandLine(t *testing.T) {
	for _, test := range []struct{ name, other, released, now string }{
		{"almanac dlq purge", "almanac dlq", "almanac dlq purge\t--yes=()", "almanac dlq list\t"},
		{"--yes", "almanac init", "almanac init\t--yes=() -y=--yes", "almanac init\t"},
		{"--limit", "--limits", "almanac top\t--limit=int(5)", "almanac top\t--limit=int()"},
		{"policy.mode", "mode", "group list a\texit=0 policy.mode:string", "group list a\texit=0"},
		{"--old", "--older", "top --old\texit=0", "top\texit=0"},
		{"kv get none", "almanac kv get", "kv get none\texit=1", "kv get none\texit=2"},
	} {
		released, now := List{test.released}, List{test.now}
		if missing := now.Missing(namedIn(t, test.name, "other").Unbroken(released, now)); len(missing) > 0 {
			t.Errorf("the changelog names %s, but the check reports %q", test.name, missing)
		}
		if len(now.Missing(namedIn(t, test.other, test.name).Unbroken(released, now))) != 1 {
			t.Errorf("the name %s makes the check accept the break of %s", test.other, test.name)
		}
	}
}
