package httpapi

import (
	"bytes"
	"strconv"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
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
		again, err := apimsg.JSONLine(s)
		if err != nil {
			t.Fatal(err)
		}
		if other, err := parseSettlement(again); err != nil || other.ID != s.ID ||
			(other.Error == nil) != (s.Error == nil) || (other.DelayMS == nil) != (s.DelayMS == nil) {
			t.Errorf("%s is %+v, and written again %+v, %v", line, s, other, err)
		}
	})
}

func FuzzQueryValues(f *testing.F) {
	for _, v := range []string{
		"3d", "1h30m", "-1s", "2026-11-29T09:00:00 01:00", "1796000000", "bounded=1.5s", "bounded=-1s", "at=77",
	} {
		f.Add(v)
	}
	f.Fuzz(func(t *testing.T, v string) {
		if ms, err := parseDelay(v); err == nil && ms < 0 {
			t.Errorf("%q is accepted as a delay of %d ms", v, ms)
		}
		if ms, err := parseInstant(v); err == nil && v == strconv.FormatInt(ms, 10) && ms >= minEpochSeconds &&
			ms < timetext.Year1973 {
			t.Errorf("%q is accepted as milliseconds, but must be in seconds", v)
		}
		if at, err := parseInstant(v); err == nil {
			if from, err := parseStartTime(v); err != nil || from != at {
				t.Errorf("%q is %d as a due time, but %d, %v as a start time", v, at, from, err)
			}
		}
		var r almanacv1.GetRequest
		if err := parseConsistency(&r, v); err == nil && r.GetMaxStalenessMs() < 0 {
			t.Errorf("%q is accepted as %v", v, &r)
		}
	})
}
