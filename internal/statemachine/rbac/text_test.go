package rbac

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestParseAllRejectsEmptyGrantsAndWhiteSpace(t *testing.T) {
	for _, text := range []string{
		"", " ", "read:hr/[,)", "read:default/site admin", "read:default/a\tview", "read:default/a\u00a0view",
	} {
		if list, err := ParseAll([]string{text}); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%q grants %v: %v", text, list, err)
		}
	}
	if list := grantsOf(t, "read:default/site%20admin"); len(list) != 1 || string(list[0].Span.Start) != "site admin" {
		t.Errorf("an encoded space gives %v", list)
	}
}

func TestParseSuggestsGrantsThatWork(t *testing.T) {
	for text, want := range map[string]string{
		"read:/config/*":  "read:default//config/*",
		"read:/a b":       "read:default//a%20b",
		"read:*":          "read:default/*",
		"write:orders-*":  "write:default/orders-*",
		"read:[a,m)":      "read:default/[a,m)",
		"read:default":    "read:default/*",
		"manage:/*":       "manage:default/*",
		"manage:shop/a":   "manage:shop/*",
		"read:a*b":        "it", // no grant is close enough, so the remedy gives examples
		"manage:sh(op/a*": "it",
	} {
		_, err := Parse(text)
		if err == nil {
			t.Fatalf("%s is accepted", text)
		}
		if remedy := fault.As(err).Remedy; strings.Fields(remedy)[1] != want {
			t.Errorf("the remedy for %s is %q, want %s", text, remedy, want)
		} else if want != "it" {
			grantsOf(t, want)
		}
	}
}

// A denial names the missing grant, and granting that text must allow the call.
func TestGrantStringCanBeGranted(t *testing.T) {
	for _, need := range []Grant{
		OnKeyspace(See, "shop"), OnTopic(See, "mail"), OnTopic(Manage, "a/b"), OnKeyspace(Manage, "my shop"),
		OnKeyspace(Read, "a/b"),
	} {
		if !NewPermissions(grantsOf(t, need.String())...).Allow(need) {
			t.Errorf("the grant %v does not allow what it is named for", need)
		}
	}
}
