package recur

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func compile(t testing.TB, r Rule) *Times {
	t.Helper()
	times, err := Compile(r)
	if err != nil {
		t.Fatal(err)
	}
	return times
}

func millis(t testing.TB, text string) int64 {
	t.Helper()
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		t.Fatal(err)
	}
	return at.UnixMilli()
}

// reading is what a wall clock shows.
type reading struct {
	minute, hour, day int
	month             time.Month
	weekday           time.Weekday
}

func readingAt(wall int64) reading {
	at := time.Unix(wall, 0).UTC()
	_, month, day := at.Date()
	return reading{at.Minute(), at.Hour(), day, month, at.Weekday()}
}

// referenceRules pairs cron rules with predicates that were written independently of the parser.
var referenceRules = []struct {
	cron      string
	fixedHour bool
	matches   func(reading) bool
}{
	{"30 2 * * *", true, func(r reading) bool { return r.minute == 30 && r.hour == 2 }},
	{"@daily", true, func(r reading) bool { return r.minute == 0 && r.hour == 0 }},
	{"59 23 * * 6", true, func(r reading) bool { return r.minute == 59 && r.hour == 23 && r.weekday == time.Saturday }},
	{"*/20 0-3 * * 5-7", false, func(r reading) bool {
		return r.minute%20 == 0 && r.hour <= 3 && (r.weekday >= time.Friday || r.weekday == time.Sunday)
	}},
	{"0 9 1,31 jan-OCT mon", true, func(r reading) bool {
		return r.minute == 0 && r.hour == 9 && r.month <= 10 && (r.day == 1 || r.day == 31 || r.weekday == time.Monday)
	}},
	{"*/20 2 * * *", true, func(r reading) bool { return r.minute%20 == 0 && r.hour == 2 }},
	{"30 1,2 * * *", true, func(r reading) bool { return r.minute == 30 && (r.hour == 1 || r.hour == 2) }},
	{"30 0-23 * * *", false, func(r reading) bool { return r.minute == 30 }},
	{"30 23,0,1 * * *", false, func(r reading) bool { return r.minute == 30 && (r.hour == 23 || r.hour <= 1) }},
	{"15 * * * *", false, func(r reading) bool { return r.minute == 15 }},
	{"0 45 */2 * * *", false, func(r reading) bool { return r.minute == 45 && r.hour%2 == 0 }},
}

// The reference evaluator works like a cron daemon: it reads the wall clock every minute. The zones
// include changes at midnight, by 30 minutes, by two hours, and the day that Samoa skipped in 2011.
func TestNextMatchesMinuteByMinuteEvaluation(t *testing.T) {
	for zoneName, firstYear := range map[string]int{
		"UTC": 2026, "Europe/Berlin": 2035, "America/New_York": 2026, "America/Sao_Paulo": 2012, "Africa/Cairo": 2023,
		"Australia/Lord_Howe": 2026, "Pacific/Apia": 2011, "Antarctica/Troll": 2026, "America/Havana": 2026,
		"Pacific/Chatham": 2040,
	} {
		t.Run(zoneName, func(t *testing.T) {
			t.Parallel()
			zone, err := time.LoadLocation(zoneName)
			if err != nil {
				t.Fatal(err)
			}
			start := time.Date(firstYear, 1, 10, 0, 0, 0, 0, time.UTC)
			want := referenceRuns(zone, start.Unix(), start.AddDate(tier.Size(t, 1, 10), 0, 0).Unix())
			for i, rule := range referenceRules {
				times, afterMS := compile(t, Rule{Cron: rule.cron, Zone: zoneName}), start.UnixMilli()
				for _, runMS := range want[i] {
					// The result must not depend on how close to the run the search starts.
					for _, from := range []int64{afterMS, (afterMS + runMS) / 2, runMS - 1} {
						if got := times.Next(from); got != runMS {
							t.Fatalf("%q after %v: got %v, want %v", rule.cron, time.UnixMilli(from).In(zone),
								time.UnixMilli(got).In(zone), time.UnixMilli(runMS).In(zone))
						}
					}
					afterMS = runMS
				}
				if len(want[i]) < 40 {
					t.Errorf("%q has only %d runs", rule.cron, len(want[i]))
				}
			}
		})
	}
}

func TestNextKeepsThePaceOfASeriesAcrossClockChanges(t *testing.T) {
	// Berlin skips or repeats the hour from 02:00. The gaps are in minutes.
	for _, test := range []struct{ cron, first, gaps string }{
		{"*/15 0-23 * * *", "2027-10-31T01:45:00+02:00", "15 15 15 15 15 15 15 15 15 15"},
		{"10,40 2,3 * * *", "2027-10-31T02:10:00+02:00", "30 30 30 30 30"},
		{"0 1-4 * * *", "2027-10-31T01:00:00+02:00", "60 60 60 60"},
		{"10,40 0-23 * * *", "2027-03-28T01:10:00+01:00", "30 30 30"},
		// A series in other hours does not affect an appointment.
		{"30 2,8-17 * * *", "2027-10-31T02:30:00+02:00", "420"},
		{"30 2,8-17 * * *", "2027-03-28T01:00:00+01:00", "60 330"},
	} {
		times := compile(t, Rule{Cron: test.cron, Zone: "Europe/Berlin"})
		run := millis(t, test.first)
		var gaps []string
		for range strings.FieldsSeq(test.gaps) {
			next := times.Next(run)
			gaps = append(gaps, strconv.FormatInt((next-run)/60_000, 10))
			run = next
		}
		if got := strings.Join(gaps, " "); got != test.gaps {
			t.Errorf("%q after %s has the gaps %s, want %s", test.cron, test.first, got, test.gaps)
		}
	}
}

func referenceRuns(zone *time.Location, from, to int64) [][]int64 {
	runs := make([][]int64, len(referenceRules))
	wallAt := func(second int64) int64 {
		_, offset := time.Unix(second, 0).In(zone).Zone()
		return second + int64(offset)
	}
	highest := wallAt(from)
	var reached []reading // the readings that the clock has reached or skipped for the first time
	for second := from + 60; second < to; second += 60 {
		wall := wallAt(second)
		for reached = reached[:0]; highest < wall; highest += 60 {
			reached = append(reached, readingAt(highest+60))
		}
		now := readingAt(wall)
		for i, rule := range referenceRules {
			if rule.fixedHour && slices.ContainsFunc(reached, rule.matches) || !rule.fixedHour && rule.matches(now) {
				runs[i] = append(runs[i], second*1000)
			}
		}
	}
	return runs
}

func TestNextHandlesEveryKindOfField(t *testing.T) {
	const friday = "2027-01-01T00:00:00Z"
	for cron, want := range map[string]string{
		"*/20 * * * * *":    "01-01T00:00:20 01-01T00:00:40 01-01T00:01:00",
		" 0  0 * * SAT-sun": "01-02T00:00:00 01-03T00:00:00 01-09T00:00:00",
		"0 0 * * 0-0":       "01-03T00:00:00 01-10T00:00:00",
		"0 0 * * 7":         "01-03T00:00:00 01-10T00:00:00",
		"0 0 * * 01":        "01-04T00:00:00",
		"0 0 * * 5#2":       "01-08T00:00:00 02-12T00:00:00",
		"0 0 ? * friL":      "01-29T00:00:00",
		"0 0 L * *":         "01-31T00:00:00 02-28T00:00:00",
		"0 0 2W,LW * *":     "01-29T00:00:00 02-02T00:00:00",
		"50/5 0 * * *":      "01-01T00:50:00 01-01T00:55:00 01-02T00:50:00",
		"*/60 */24 * * *":   "01-02T00:00:00",
		"0 0 29 2 *":        "02-29T00:00:00",
		"@WEEKLY":           "01-03T00:00:00",
	} {
		times, run := compile(t, Rule{Cron: cron}), millis(t, friday)
		for text := range strings.FieldsSeq(want) {
			run = times.Next(run)
			if got := time.UnixMilli(run).UTC().Format("01-02T15:04:05"); got != text {
				t.Errorf("%q: got %s, want %s", cron, got, text)
			}
		}
	}
	if got := compile(t, Rule{EveryMS: 1500}).Next(3000); got != 4500 {
		t.Errorf("the multiple of 1500 after 3000 is %d", got)
	}
}

func TestCompileRejectsBadRules(t *testing.T) {
	for want, rules := range map[string][]Rule{
		"five or six fields":    {{Cron: "0 0 0 * * * 2030"}, {Cron: "* * * *"}},
		"never matches":         {{Cron: "0 0 30 2 *"}, {Cron: "0 0 31 apr,jun *", Zone: "Europe/Berlin"}},
		"ends before it starts": {{Cron: "0 22-2 * * *"}, {Cron: "0 0 * * fri-mon"}},
		"invalid minute": {{Cron: "60 * * * *"}, {Cron: "1,,2 * * * *"}, {Cron: "*/0 * * * *"},
			{Cron: "L * * * *"}},
		"invalid day of the": {{Cron: "0 0 0 * *"}, {Cron: "0 0 * * 8"}, {Cron: "0 0 0 * * 2030"}},
		"not a known name":   {{Cron: "@reboot"}, {Cron: "@every 5m"}},
		"its time zone":      {{Cron: "CRON_TZ=UTC 0 9 * * *"}},
		"exceeds the limit":  {{Cron: strings.Repeat("1,", 600) + "1 * * * *"}},
		"unknown time zone": {
			{Cron: "@daily", Zone: "Mars/Base"}, {Cron: "@daily", Zone: "Local"}, {Cron: "@daily", Zone: "localtime"},
			{Cron: "@daily", Zone: "Europe"}, {Cron: "@daily", Zone: "Europe/../UTC"},
		},
		"must not have both":        {{Cron: "@daily", EveryMS: 1000}},
		"needs a cron rule":         {{}, {Cron: " "}},
		"at least 1s":               {{EveryMS: 999}, {EveryMS: -1000}},
		"at most 10 years":          {{EveryMS: 1 << 60}},
		"must not have a time zone": {{EveryMS: 1000, Zone: "Asia/Tokyo"}},
	} {
		for _, r := range rules {
			_, err := CompileRunning(r, millis(t, "2027-01-01T00:00:00Z"))
			if fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), want) {
				t.Errorf("%+.40v: got %v, want %q", r, err, want)
			}
		}
	}
}

func TestKeepNewestKeepsExactlyTheNewestRuns(t *testing.T) {
	from, to := millis(t, "2027-01-01T00:00:00.5Z"), millis(t, "2027-04-01T00:00:00.5Z")
	for _, r := range []Rule{{EveryMS: 3_600_001}, {Cron: "* * 2 1 * *", Zone: "Europe/Berlin"}, {Cron: "@daily"}} {
		times := compile(t, r)
		var runs []int64
		for run := times.Next(from); run <= to; run = times.Next(run) {
			runs = append(runs, run)
		}
		cut, kept := times.KeepNewest(from, to, 100), min(len(runs), 100)
		if times.Next(cut) != runs[len(runs)-kept] || times.Count(cut, to) != int64(kept) {
			t.Errorf("%+v: %d of %d runs follow the cut", r, times.Count(cut, to), len(runs))
		}
	}
}

// Rules come from users, and every rule that is accepted is later evaluated by a range's leader.
func FuzzParseCron(f *testing.F) {
	for _, rule := range referenceRules {
		f.Add(rule.cron, int64(1_800_000_000_000))
	}
	f.Add("0 0 l,3w * 5#3,7l", int64(0))
	f.Fuzz(func(t *testing.T, text string, afterMS int64) {
		c, err := parseCron(strings.ToLower(Rule{Cron: text}.Normalize().Cron))
		if err != nil {
			return
		}
		afterMS &= 1<<43 - 1
		times := Times{cron: c, zone: time.UTC}
		if next := times.Next(afterMS); next <= afterMS {
			t.Errorf("the run of %q after %d is %d", text, afterMS, next)
		}
	})
}
