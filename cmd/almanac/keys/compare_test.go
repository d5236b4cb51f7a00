package keys

import (
	"strings"
	"testing"
)

// A guard is printed in a form that ParseGuard accepts.
func TestParseGuard(t *testing.T) {
	for text, want := range map[string]string{
		"orders/17 value = open":                        `orders/17 value = "open"`,
		`"a b" VALUE != "x\n" and c mod > 7`:            `"a b" value != "x\n" and c mod > 7`,
		`'a b' value = '{"n":"\n"} #1' #2`:              `"a b" value = "{\"n\":\"\\n\"} #1"`,
		`a value = '' and b value = '@c'`:               `a value = "" and b value = "@c"`,
		`a value = it's and b value = it’s`:             `a value = "it's" and b value = "it’s"`,
		"\"'a\" exists and '“b' exists and '`c' exists": "\"'a\" exists and \"“b\" exists and \"`c\" exists",
		"a exists and b absent and c version < 3":       "a exists and b absent and c version < 3",
		"a version < 18446744073709551615":              "a version < 9223372036854775807",
		"a version = 0 and a create = 9 # that is all":  "a absent and a create = 9",
	} {
		g, err := ParseGuard(text, "shop")
		if err != nil || g.String() != want || g.Keyspace != "shop" {
			t.Errorf("%q is %q in %q, %v", text, g, g.Keyspace, err)
		}
		if again, err := ParseGuard(g.String(), ""); err != nil || again.String() != want {
			t.Errorf("%q is read as %q, %v", want, again, err)
		}
	}
	for text, want := range map[string]string{
		"":                      "column 1: the key is missing",
		"a":                     "column 2: exists, absent, value, version, create or mod is missing",
		"a exists b exists":     `column 10: expected "and" between two comparisons, but found "b"`,
		"a value = „open“":      "column 11: „ is a curly quote",
		"a exists and":          "column 13: the key is missing",
		"a value = x\nb exists": "a single line",
	} {
		if _, err := ParseGuard(text, ""); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v does not say %q", text, err, want)
		}
	}
}

func FuzzParseGuard(f *testing.F) {
	f.Add(`orders/17 value = "open" and carts/17 absent`)
	f.Add("\"a\\xff\" mod < 7")
	f.Fuzz(func(t *testing.T, text string) {
		if strings.Contains(text, "@") { // names a file
			return
		}
		g, err := ParseGuard(text, "")
		if err != nil {
			return
		}
		if again, err := ParseGuard(g.String(), ""); err != nil || again.String() != g.String() {
			t.Errorf("%q is printed as %q, which is read as %q, %v", text, g, again, err)
		}
	})
}
