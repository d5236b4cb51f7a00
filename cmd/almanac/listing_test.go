package main

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// placeFields matches the fields of a listing in which a copy differs from its original.
var placeFields = regexp.MustCompile(`"(topic|partition|position|handle|size)":[^,]*,`)

func (s *shell) contents(topic string) string {
	s.t.Helper()
	return placeFields.ReplaceAllString(s.ok("event", "list", topic, "--state", "all", "-o", "json"), "")
}

func (s *shell) publish(topic string, events ...client.NewEvent) {
	s.t.Helper()
	if _, err := s.node().Client().Events.Publish(s.t.Context(), topic, events...); err != nil {
		s.t.Fatal(err)
	}
}

func (s *shell) saved(text string) (path string) {
	s.t.Helper()
	path = filepath.Join(s.t.TempDir(), "events.jsonl")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		s.t.Fatal(err)
	}
	return path
}

func TestPublishFileCopiesListingExactly(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("keyspace", "create", "shop")
	due := time.UnixMilli(4102444800123)
	s.publish("t",
		client.NewEvent{Due: due},
		client.NewEvent{Due: due.Add(time.Second), MessageID: "für\n", OrderingKey: []byte("k"), Payload: []byte(" \x1b😀")},
		client.NewEvent{
			Due: due.Add(time.Minute), OrderingKey: []byte("\xff"), Payload: []byte("\x00\xfe"),
			Headers: []client.Header{
				{Name: "z", Value: []byte("1")}, {Name: "a"}, {Name: "z", Value: []byte("2")},
				{Name: "binary", Value: []byte("\xff")},
			},
		})
	s.ok("event", "publish", "t", "x", "--at", "2101-01-01 09:00", "--keyspace", "shop",
		"--only-if", `"a b" value = "c d" and e absent`)
	listing := s.ok("event", "list", "t", "-o", "json")
	windows := strings.ReplaceAll(listing, "\n", "\r\n")
	for topic, text := range map[string]string{
		"clean":      listing,
		"notepad":    "\ufeff" + windows,
		"powershell": utf16(t, windows, unicode.LittleEndian, unicode.UseBOM),
		"floats":     strings.ReplaceAll(listing, `"due_ms":4102444800123`, `"due_ms": 4.102444800123e12`),
	} {
		s.ok("topic", "create", topic, "--partitions", "3")
		r := s.run("event", "publish", topic, "--file", s.saved(text))
		if r.code != cli.ExitDone || strings.Count(r.err, "new idempotency keys") != 1 {
			t.Errorf("%s: got %+v", topic, r)
		}
		if got, want := s.contents(topic), s.contents("t"); got != want {
			t.Errorf("%s has\n%s\nwant\n%s", topic, got, want)
		}
	}
}

func TestPublishFileChecksWholeListingFirst(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("topic", "create", "copy")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("event", "publish", "t", "x", "--in", "1h")
	good := s.ok("event", "list", "t", "-o", "json")
	edited := func(old, replacement string) string { return strings.Replace(good, old, replacement, 1) }
	with := func(fields string) string { return edited("{", "{"+fields+",") }
	jobs := s.ok("event", "list", "t", "--group", "g", "--state", "pending", "-o", "json")
	for bad, want := range map[string]string{
		good[:len(good)-9]:                       "unexpected EOF",
		edited(",", ",\n"):                       "jq -c",
		edited("\n", "\r") + good:                "exactly one JSON object per line",
		jobs:                                     "without --group",
		edited("pending", "cancelled"):           "is cancelled, but its copy would be delivered",
		edited("pending", "skipped"):             "is skipped, but its copy would be delivered",
		edited(`,"payload":"x"`, ""):             "either payload or payload_base64",
		edited(`"due_ms":`, `"due_ms":-`):        "field due_ms",
		edited(`{}`, `{"a":1}`):                  "headers must be an object of strings",
		edited(`"id":""`, `"id":7`):              `string within "/id"`,
		with(`"key_base64":"&"`):                 `"/key_base64": illegal base64`,
		with(`"headers_base64":{"a":"&"}`):       "not valid base64",
		with(`"priority":1`):                     `unknown object member name "priority"`,
		with(`"only_if_hidden":true`):            "hides the event's condition",
		with(`"only_if":"a absent","decided":7`): "has already held",
		with(`"only_if":"a to b absent"`):        "cannot copy the condition",
	} {
		r := s.run("event", "publish", "copy", "--file", s.saved(good+bad))
		if r.code != cli.ExitUsage || !strings.Contains(r.err, "line 2: ") || !strings.Contains(r.err, want) {
			t.Errorf("%s: got %+v, want %q", bad, r, want)
		}
	}
	s.want(s.contents("copy"), "")
}
