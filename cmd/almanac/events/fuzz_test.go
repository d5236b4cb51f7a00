package events

import (
	"encoding/json"
	"io"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

const eventSeeds = `{"payload":"one","id":"a","key":"k","in":"1h"}
{"payload":"three","key":"k","replace":true,"expect_last":1}
{"payload_base64":"AAE=","headers":{"h":"v"},"at":4102444800123}`

// A parsed position prints as it was written, except for leading zeros and signs.
func FuzzParsePosition(f *testing.F) {
	for _, s := range []string{"1797518888444-0", "1-18446744073709551615", "--", "1", "", "-5-5"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		p, err := parsePosition(s)
		if err != nil {
			return
		}
		if again, err := parsePosition(p.String()); err != nil || again != p {
			t.Errorf("%q is %v, then %v, %v", s, p, again, err)
		}
	})
}

// A start that parses is a rule (earliest or latest), a time or a position.
func FuzzParseStart(f *testing.F) {
	for _, s := range []string{
		"", "earliest", "latest", "1797518888444-0", "1797518888444", "yesterday 9:00", "2026-11-29 09:00",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		at, err := parseStart(s)
		if err == nil && at.GetRule() == 0 && at.GetAtMs() <= 0 && at.GetPosition() == nil {
			t.Errorf("%q is nowhere", s)
		}
	})
}

func FuzzParseJobDueTime(f *testing.F) {
	f.Add("monday 9:00")
	f.Add("2026-11-29 09:00")
	now := time.Date(2026, 11, 25, 12, 0, 0, 0, time.UTC)
	f.Fuzz(func(t *testing.T, s string) {
		due, err := parseJobDueTime(s, now, time.UTC)
		past, pastErr := cli.ParsePast(s, now, time.UTC)
		if err == nil && pastErr == nil && !due.Equal(past) {
			t.Errorf("%q is accepted as %v, but also means %v", s, due, past)
		}
	})
}

// An event that parses from a line of JSON has only values that such a line can express.
func FuzzParseEvent(f *testing.F) {
	for s := range strings.Lines(eventSeeds) {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		e, err := parseEvent([]byte(s), &client.NewEvent{}, time.UTC, "")
		if err == nil && (!utf8.ValidString(e.MessageID) || e.Delay < 0 || e.Delay > 0 && !e.Due.IsZero()) {
			t.Errorf("%q is read as %+v", s, e)
		}
	})
}

func TestBadEventLines(t *testing.T) {
	for line, want := range map[string]string{
		`payload,id,at`:            `begins with "payload,id,at"`,
		`null`:                     `begins with "null"`,
		`[{"payload":"x"}]`:        "jq -c",
		`{"payload":"x"}]`:         "exactly one JSON object per line",
		`{"payload":"x"},`:         "exactly one JSON object per line",
		`{} {}`:                    "exactly one JSON object per line",
		`{`:                        "unexpected EOF",
		`{"payload":"x"`:           "unexpected EOF",
		`{"payload":1}`:            `string within "/payload"`,
		`{"payload":{"a":1}}`:      `string within "/payload"`,
		`{"id":17}`:                `string within "/id"`,
		`{"headers":{"a":1}}`:      `string within "/headers/a"`,
		`{"replace":"yes"}`:        `bool within "/replace"`,
		`{"Replace":"yes"}`:        `bool within "/Replace"`,
		`{"at":1e999}`:             "1e999",
		`{"expect_last":"1"}`:      `int64 within "/expect_last"`,
		`{"at":{"$date":5}}`:       `string within "/at"`,
		`{"paylod":"x"}`:           "paylod",
		`{"payload":"x}`:           "unexpected EOF",
		`{"payload":'x'}`:          "JSON",
		`{"payload_base64":"&"}`:   `"/payload_base64": illegal base64`,
		`{"id":"a","ID":"b"}`:      `duplicate object member name "ID"`,
		`{"payload":"\ud83d cut"}`: "invalid surrogate pair",
		`{"id":"` + "\xff" + `"}`:  "save the file as UTF-8",
		`{"payload":"x","payload_base64":"AA=="}`: "cannot be combined",
		`{"in":"1h","at":5}`:                      "cannot be combined",
		`{"in":"-1h"}`:                            "duration",
		`{"in":"soon"}`:                           "duration",
		`{"at":"whenever"}`:                       "whenever",
	} {
		_, err := parseEvent([]byte(line), &client.NewEvent{}, time.UTC, "")
		if err == nil {
			t.Errorf("%s is read", line)
			continue
		}
		err = atLine(7, err)
		if text := err.Error() + "; " + cli.UsageRemedy(err); !strings.Contains(text, want) ||
			!strings.HasPrefix(text, "line 7: ") {
			t.Errorf("%s: %s", line, text)
		}
	}
}

func TestParseEventAcceptsWrappedBase64(t *testing.T) {
	e, err := parseEvent([]byte(`{"payload_base64":"YWJj\nZGVm\n"}`), &client.NewEvent{}, time.UTC, "")
	if err != nil || string(e.Payload) != "abcdef" {
		t.Errorf("got %q, %v", e.Payload, err)
	}
}

// Every file, in any encoding, is either read to its end or rejected with a remedy.
func FuzzReadEvents(f *testing.F) {
	for _, s := range []string{
		eventSeeds, "\ufeff{}\r\n", "\xff\xfe{\x00}\x00\r\x00\n\x00{\x00}\x00", "\x00{\x00}",
		"\x1f\x8b", "\n", "\xff\xfe", "PK\x03\x04",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		file, err := readEvents(strings.NewReader(s))
		if cli.UsageRemedy(err) != "" {
			return
		}
		if err != nil {
			t.Fatalf("%q: %v", s, err)
		}
		for read := 0; ; read++ {
			line, err := file.next()
			if err == io.EOF || cli.UsageRemedy(err) != "" {
				return
			}
			if err != nil || len(line) == 0 || read > len(s) {
				t.Fatalf("%q: line %d is %q, %v", s, file.line, line, err)
			}
		}
	})
}

// A due time that parses has the same meaning when it is written as a string.
func FuzzDecodeLine(f *testing.F) {
	for s := range strings.Lines(eventSeeds) {
		f.Add(s)
	}
	for _, s := range []string{
		`{"at":4102444800000.0}`, `{"at":null}`, `{"at":"2100-01-01T00:00:00\u002B00:00"}`, `{"at":1e300}`, `[`,
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		l, err := decodeLine([]byte(s + " "))
		if err != nil || l.At == nil {
			return
		}
		text, err := json.Marshal(*l.At)
		if err != nil {
			t.Fatal(err)
		}
		var again dueText
		if err := json.Unmarshal(text, &again); err != nil || again != *l.At {
			t.Errorf("%q has the due time %q, then %q, %v", s, *l.At, again, err)
		}
	})
}
