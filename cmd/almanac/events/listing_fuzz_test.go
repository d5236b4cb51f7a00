package events

import (
	"bytes"
	"slices"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// Whatever an event contains, its line in a listing yields an exact copy.
func FuzzParseCopy(f *testing.F) {
	f.Add("id", []byte("key"), []byte(`{"position":1}`), "z", []byte("v"), []byte("a b"), int64(1))
	f.Add("\u2028\x1b", []byte("\xff"), []byte("\x00\xfe"), "b", []byte("\xff"), []byte("@\xff"), int64(4102444800123))
	f.Add("", []byte{}, []byte{}, "a", []byte{}, []byte("k"), int64(7))
	f.Fuzz(func(t *testing.T, id string, key, payload []byte, name string, value, guarded []byte, dueMS int64) {
		if !utf8.ValidString(id) || !utf8.ValidString(name) || dueMS <= 0 || dueMS >= 1<<53 {
			return // The API has no such event.
		}
		e := client.StoredEvent{
			Partition: 3, Position: client.Position{DueMS: dueMS, Sequence: 9}, Handle: client.Position{DueMS: 1},
			State: client.EventPending, MessageID: id, OrderingKey: key, Payload: payload,
			Headers: []client.Header{{Name: "b", Value: []byte("1")}, {Name: name, Value: value}},
			OnlyIf:  client.Guard{Keyspace: "shop", Compares: []client.Compare{client.CompareValue(guarded, 0, value)}},
		}
		var out bytes.Buffer
		if err := (&cli.App{Out: &out}).EmitJSON(storedRecord("t", &e)); err != nil {
			t.Fatal(err)
		}
		line := bytes.TrimSpace(out.Bytes())
		got, err := parseEvent(line, &client.NewEvent{}, time.UTC, "other")
		_, guardErr := parseExactGuard(e.OnlyIf.String(), e.OnlyIf.Keyspace)
		if guardErr != nil && err != nil {
			return // The guard has no exact text.
		}
		sameHeaders := slices.EqualFunc(got.Headers, e.Headers, func(a, b client.Header) bool {
			return a.Name == b.Name && bytes.Equal(a.Value, b.Value)
		})
		sameGuard := got.OnlyIf.Keyspace == "shop" && got.OnlyIf.String() == e.OnlyIf.String()
		sameContent := got.MessageID == id && bytes.Equal(got.OrderingKey, key) && bytes.Equal(got.Payload, payload)
		if err != nil || !sameHeaders || !sameGuard || !sameContent || got.Due.UnixMilli() != dueMS {
			t.Errorf("%s is read as %+v, %v", line, got, err)
		}
	})
}

// No line is valid in both formats, so a file of new events never becomes a listing.
func FuzzDecodeListed(f *testing.F) {
	for _, s := range []string{
		`{"position":"1-0","state":"due","due_ms":1,"payload":"","headers":{"a":"b"},"headers_base64":{"c":"/w=="}}`,
		`{"payload":"position","headers":{"position":"1"}}`, `{"position":null,"attempt":1}`, `{"a":{"b":`, `{"a"`,
	} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, line []byte) {
		_, newErr := decodeLine(line)
		_, listedErr := decodeListed(line)
		if newErr == nil && (listedErr == nil || parseKind(line) != kindNewEvent) {
			t.Errorf("%q has both formats", line)
		}
		if e, err := parseCopy(line, &client.NewEvent{}); err == nil && e.Due.UnixMilli() <= 0 {
			t.Errorf("%q has no due time", line)
		}
		if decodeObject(line, new(any), listedOptions, "") == nil && !utf8.Valid(line) {
			t.Errorf("%q is accepted as UTF-8", line)
		}
	})
}

func FuzzParseExactGuard(f *testing.F) {
	for _, s := range []string{`a value = "b" and c absent`, `a to b exists`, `a VALUE = b`} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if guard, err := parseExactGuard(text, ""); err == nil && len(guard.Compares) == 0 {
			t.Errorf("%q always holds", text)
		}
	})
}
