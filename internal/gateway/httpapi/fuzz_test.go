package httpapi

import (
	"bytes"
	"encoding/json"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func FuzzParseAcks(f *testing.F) {
	for _, s := range []string{"{}{}", "[{},\n{\n}]\n[]", "{\n[1,]\n\xff", "\ufeff[{}}", "[[]] 1 \"x\""} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		last := 1
		for item := range parseAcks(body) {
			if item.line < last || item.line > 1+bytes.Count(body, []byte("\n")) {
				t.Errorf("%q has an item on line %d after one on line %d", body, item.line, last)
			}
			last = item.line
		}
		_ = parseValues(body, func(offset int, value []byte) bool {
			if !json.Valid(value) || !bytes.HasPrefix(body[offset:], value) {
				t.Errorf("%q has the value %q at offset %d", body, value, offset)
			}
			return true
		})
		_ = unmarshalJSON(body, &almanacv1.SettleRequest{})
	})
}

// Client programs construct these lines themselves, so the parser must handle any input.
func FuzzSettlement(f *testing.F) {
	f.Add([]byte(`{"id":"x","error":"no","delay_ms":5}`))
	f.Add([]byte(`{"id":"x"} {}`))
	f.Fuzz(func(t *testing.T, line []byte) {
		s, err := parseSettlement(line)
		if err != nil {
			return
		}
		again, err := jsonLine(s)
		if err != nil {
			t.Fatal(err)
		}
		if other, err := parseSettlement(again); err != nil || other.ID != s.ID ||
			(other.Error == nil) != (s.Error == nil) || (other.DelayMS == nil) != (s.DelayMS == nil) {
			t.Errorf("%s is %+v, and written again %+v, %v", line, s, other, err)
		}
	})
}
