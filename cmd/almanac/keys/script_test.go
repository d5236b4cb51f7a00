package keys

import (
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func open(t *testing.T) *client.Client {
	t.Helper()
	c := almanactest.Start(t).Client()
	if _, err := c.Keyspaces.Create(t.Context(), &almanacv1.KeyspacesCreateRequest{Name: "shop"}); err != nil {
		t.Fatal(err)
	}
	return c
}

// A script has the same effect in every common encoding and line-ending style.
func TestScripts(t *testing.T) {
	t.Chdir(t.TempDir()) // a file name in a script cannot contain spaces, but TMPDIR can
	if err := os.WriteFile("receipt", []byte("two pens\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	pay := "IF orders/17 value = open\nif orders/17 version < 2 # once\nput orders/17 \"paid\\n\"\nPut " +
		"`receipts/17`  @receipt\n\nin shop\nput a 1\nin \"\"\nget orders/ prefix\nelse\nget orders/17"
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(pay)
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"UTF-16": utf16,
		"plain":  pay, "of Windows": "\ufeff" + strings.ReplaceAll(pay, "\n", "\r\n"),
		"of old": strings.ReplaceAll(pay, "\n", "\r"), "indented": "  " + strings.ReplaceAll(pay, "\n", "  \n\t"),
	} {
		c := open(t)
		if _, err := c.KV.Put(t.Context(), []byte("orders/17"), []byte("open")); err != nil {
			t.Fatal(err)
		}
		for _, want := range []struct {
			held  bool
			value string
		}{{true, "paid\n"}, {false, "paid\n"}} {
			s, err := parse([]byte(text), "")
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			var found [][]client.KeyValue
			held := false
			if _, err = c.Update(t.Context(), func(tx *client.Tx) (err error) {
				found, held, err = s.run(t.Context(), tx)
				return err
			}); err != nil || held != want.held || len(found) != 1 || len(found[0]) != 1 ||
				string(found[0][0].Value) != want.value {
				t.Errorf("%s: %v, %v, %v", name, held, found, err)
			}
		}
		for _, k := range []struct{ keyspace, key, value string }{
			{"", "receipts/17", "two pens\n"}, {"shop", "a", "1"},
		} {
			if kv, err := c.WithKeyspace(k.keyspace).Get(t.Context(), []byte(k.key)); err != nil ||
				string(kv.Value) != k.value {
				t.Errorf("%s: %s is %v, %v", name, k.key, kv, err)
			}
		}
	}
}

// Scripts can change events. If an event operation is rejected, the error names its line.
func TestScriptEventStatements(t *testing.T) {
	c := open(t)
	if _, err := c.Events.CreateTopic(t.Context(), "reminders", client.TopicOptions{}); err != nil {
		t.Fatal(err)
	}
	run := func(text string) error {
		s, err := parse([]byte(text), "")
		if err != nil {
			t.Fatal(err)
		}
		held := false
		_, err = c.Update(t.Context(), func(tx *client.Tx) (err error) {
			_, held, err = s.run(t.Context(), tx)
			return err
		})
		return s.annotateRejection(held, err)
	}
	if err := run("PUBLISH reminders \"two words\" in 1h id pay-17\npublish reminders x id ship-17 key 17 at " +
		"`2090-01-02 9:00`"); err != nil {
		t.Fatal(err)
	}
	if err := run("if a absent\nput a b\nmove reminders key 17 id ship-17 in 2h\n\ncancel reminders id ship-18"); err ==
		nil || !strings.HasPrefix(err.Error(), "line 5: ") {
		t.Errorf("a cancel of an unknown ID: %v", err)
	}
	if err := run("cancel reminders id pay-17\nmove reminders id ship-17 key 17 in 2h"); err != nil {
		t.Fatal(err)
	}
	var left []client.StoredEvent
	for e, err := range c.Events.List(t.Context(), "reminders", client.EventFilter{}, 0) {
		if err != nil {
			t.Fatal(err)
		}
		left = append(left, e)
	}
	if len(left) != 1 || left[0].MessageID != "ship-17" ||
		time.Until(time.UnixMilli(left[0].Position.DueMS)) > 2*time.Hour {
		t.Errorf("left is %+v", left)
	}
}

// The then and else branches may change the same key, and keys with the same name in two keyspaces
// are distinct.
func TestScriptDuplicateCheckIsPerBranchAndKeyspace(t *testing.T) {
	for _, text := range []string{
		"if a absent\nput a b\nelse\nput a c", "put a b\nin shop\nput a c", "del a prefix\nput a b",
		"publish t p id a\npublish u p id a\npublish t p id a key x",
	} {
		if _, err := parse([]byte(text), ""); err != nil {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestScriptSyntaxErrors(t *testing.T) {
	for text, want := range map[string]string{
		"":                        "has no statements to execute",
		"# put a b":               "has no statements to execute",
		"get a\nput b":            "line 2, column 6: the value is missing",
		"put \"\" b":              "line 1, column 5: the key must not be empty",
		"put a b c":               "line 1, column 9: unexpected \"c\"",
		"set a b":                 "line 1, column 1: unknown statement \"set\"",
		"put a \"b":               "line 1, column 7: a quoted word has no closing quote",
		"put \"a\"b":              "line 1, column 8: expected a space",
		"get ä to a":              "line 1, column 10: the end key must be greater",
		"get a b":                 "line 1, column 7: expected \"prefix\" or \"to END\" after the key",
		"put a b\nif a exists":    "line 2, column 1: \"if\" must come before",
		"else\nget a":             "line 1, column 1: \"else\" requires a preceding \"if\"",
		"if a value == b\nget a":  "expected =",
		"if a mod = x\nget a":     "line 1, column 12: expected a non-negative integer, but found \"x\"",
		"if a size = 5\nget a":    "column 6: expected \"exists\", \"absent\"",
		"put a @/no/such/file":    "no such file",
		"put a caf\xe9":           "not UTF-8",
		"if a value =\nget a":     "line 1, column 13: the value is missing",
		"if a exists really\nget": "line 1, column 13: unexpected \"really\"",
		"publish t":               "line 1, column 10: the value is missing",
		"publish t p at":          "line 1, column 15: the value of at is missing",
		"publish t p id a id b": "line 1, column 18: expected one of the options at, in, id, key, replace, unique, " +
			"only if, but found \"id\"; each option may appear only once",
		"publish t p id \"\"":    "line 1, column 16: the value of id must not be empty",
		"publish t p in 1m at 9": "line 1, column 22: \"at\" and \"in\" cannot be combined",
		"publish t p replace":    "line 1, column 13: \"replace\" needs an ID",
		"publish t p in soon":    "line 1, column 16: ",
		"publish t p at never":   "line 1, column 16: ",
		"cancel t":               "line 1, column 9: the event's id is missing",
		"cancel t id a in 1m":    "line 1, column 15: expected one of the options id, key",
		"get a\nmove t id a":     "line 2, column 12: the new due time is missing",
		"put a b\nput a c":       "line 2, column 5: line 1 already changes key \"a\",",
		"in x\nput a b\ndel a":   "line 3, column 5: line 2 already changes key \"a\" of x,",

		"put a 'b":                   "line 1, column 7: a quoted word has no closing quote",
		"put a 'it''s'":              "line 1, column 11: expected a space",
		"put a “open”":               "line 1, column 7: “ is a curly quote",
		"if ‘a’ exists\nget a":       "line 1, column 4: ‘ is a curly quote",
		"put a Gate #5":              "line 1, column 12: # followed by a digit could be a value or a comment",
		"cancel t id a if due":       "line 1, column 18: expected \"pending\"",
		"put a b\nin default\ndel a": "line 3, column 5: line 1 already changes key \"a\",",

		"publish t p id a\ncancel t id a": "line 2, column 13: line 1 already changes event \"a\" of t,",
	} {
		if _, err := parse([]byte(text), ""); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v does not say %q", text, err, want)
		}
	}
}

// Any input either parses as a script or yields an error that gives its location.
func FuzzParse(f *testing.F) {
	f.Add("if a value = \"x\\n\"\nput a b # why\nelse\nget a to b", "")
	f.Add("in shop\r\ndel \"\" prefix", "x")
	f.Fuzz(func(t *testing.T, text, keyspace string) {
		if strings.Contains(text, "@") { // names a file
			return
		}
		s, err := parse([]byte(text), keyspace)
		if (s == nil) != (err != nil) || err == nil && len(s.then)+len(s.els) == 0 {
			t.Errorf("%q: %v, %v", text, s, err)
		}
	})
}
