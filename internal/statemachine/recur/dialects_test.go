package recur

import (
	"cmp"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const newYear = "2027-01-01T00:00:00Z" // a Friday

func TestCompileRunningRejectsRulesFromAWSAndShowsTheEquivalent(t *testing.T) {
	for cron, want := range map[string]string{
		"30 6 * * ? *":         "from AWS, write '30 6 * * *'; if its first field is the second, write '30 6 * * * *'",
		"cron(0/10 * * * ? *)": "from AWS, write '0/10 * * * *'",
		"0 7 L * ? *":          "from AWS, write '0 7 l * *'",
		"0 9 ? * 2 *":          "from AWS, write '0 9 * * mon'",
		"0 9 ? * 1,3-7/2 *":    "from AWS, write '0 9 * * sun,tue-sat/2'",
		"0 9 ? * 6L *":         "from AWS, write '0 9 * * fril'",
		"0 9 ? * 3#2 *":        "from AWS, write '0 9 * * tue#2'",
		"0 9 ? * L *":          "from AWS, write '0 9 * * sat'",
		"0 17 ? * MON-FRI *":   "from AWS, write '0 17 * * mon-fri'",
		"0 9 1 1 ? 2030":       "from AWS, write '0 9 1 1 *', which runs in every year",
		"0 9 ? * 0 *":          "write five fields",
		"? 9 * * ?":            "write '* 9 * * ?'",
		"? * * * * *":          "second, write '* * * * * *'",
	} {
		_, err := CompileRunning(Rule{Cron: cron}, millis(t, newYear))
		if f := fault.As(err); f == nil || f.Kind != fault.Invalid || !strings.Contains(f.Text, "two day fields") ||
			!strings.Contains(f.Remedy, want) {
			t.Errorf("%q: got %#v, want %q", cron, f, want)
		}
	}
	for _, cron := range []string{"0 9 ? * mon", "0 9 1 * ?", "0 0 9 ? * mon", "0 0 9 * * ?"} {
		if _, err := CompileRunning(Rule{Cron: cron}, millis(t, newYear)); err != nil {
			t.Error(err)
		}
	}
}

func TestCompileRunningRejectsNumberedWeekdaysFromQuartz(t *testing.T) {
	for cron, want := range map[string]string{
		"0 0 9 ? * 2":       "from Quartz, write '0 0 9 ? * mon'; otherwise write '0 0 9 ? * tue'",
		"0 0 9 ? * 2-6 *":   "write '0 0 9 ? * mon-fri'; otherwise write '0 0 9 ? * tue-sat'",
		"0 0 9 ? * 6#3":     "write '0 0 9 ? * fri#3'",
		"0 0 9 ? * 6L":      "write '0 0 9 ? * fril'",
		"0 0 9 ? * MON,4/2": "write '0 0 9 ? * mon,wed/2'",
		"0 9 ? * 7":         "write '0 9 ? * sat'; otherwise write '0 9 ? * sun'",
	} {
		_, err := CompileRunning(Rule{Cron: cron}, millis(t, newYear))
		if f := fault.As(err); f == nil || f.Kind != fault.Invalid || !strings.Contains(f.Remedy, want) {
			t.Errorf("%q: got %#v, want %q", cron, f, want)
		}
	}
	// Quartz rejects these rules, or reads them as we do.
	for _, cron := range []string{"0 9 * * 2", "0 0 9 * * 2", "0 0 9 ? * 0-4", "0 0 9 ? * mon#2", "0 0 9 ? * */2"} {
		if _, err := CompileRunning(Rule{Cron: cron}, millis(t, newYear)); err != nil {
			t.Error(err)
		}
	}
}

// Releases have stored these rules, so their leaders and ours must compute the same runs.
func TestCompileKeepsTheMeaningOfStoredRules(t *testing.T) {
	for rule, want := range map[Rule]string{
		{Cron: "30 6 * * ? *"}:           "01-01 00:06:30",
		{Cron: "0 9 ? * 2 *"}:            "02-01 00:09:00",
		{Cron: "? ? ? ? ?"}:              "01-01 00:01:00",
		{Cron: "0 0 9 ? * 2"}:            "01-05 09:00:00",
		{Cron: "0 4 1-7 * */7"}:          "01-01 04:00:00",
		{Cron: "0 9 1 7 *", Zone: "EST"}: "07-01 14:00:00",
	} {
		run := compile(t, rule).Next(millis(t, newYear))
		if got := time.UnixMilli(run).UTC().Format("01-02 15:04:05"); got != want {
			t.Errorf("%+v runs at %s, want %s", rule, got, want)
		}
	}
}

func TestNotesNameOtherReadingsOfARule(t *testing.T) {
	for rule, want := range map[Rule]string{
		{Cron: "0 4 1-7 * */7"}:             "either 1-7 or */7, whereas Vixie cron",
		{Cron: "0 4 */2 * 3"}:               "either */2 or 3, whereas Vixie cron",
		{Cron: "0 0 4 1-7 * sun"}:           "whereas Spring",
		{Cron: "@daily", Zone: " EST"}:      "use a zone such as America/New_York",
		{Cron: "@daily", Zone: "Etc/GMT+2"}: "2 h behind UTC",
		{Cron: "@daily", Zone: "+01:00"}:    "stored as the zone Etc/GMT-1",
	} {
		if notes := rule.Notes(); len(notes) != 1 || !strings.Contains(notes[0], want) {
			t.Errorf("%+v has the notes %q, want %q", rule, notes, want)
		}
	}
	for _, rule := range []Rule{
		{Cron: "0 9 * * 1-5"}, {Cron: "0 0 9 ? * mon#2"}, {Cron: "0 0 9 * * 0"}, {Cron: "0 0 9 * * */2"},
		{Cron: "0 4 1,15 * 1"}, {Cron: "0 4 */2 * *"}, {Cron: "@daily", Zone: "CET"}, {Cron: "@daily", Zone: "+00:00"},
		{EveryMS: 1000},
	} {
		if notes := rule.Notes(); notes != nil {
			t.Errorf("%+v has the notes %q", rule, notes)
		}
	}
}

// Nodes of earlier releases load a stored zone by its name, so an offset must never be stored.
func TestNormalizeReplacesAnOffsetWithAZoneThatAlwaysHasIt(t *testing.T) {
	accepted := 0
	for minutes := -15 * 60; minutes <= 15*60; minutes += 15 {
		offset := time.Unix(0, 0).In(time.FixedZone("", minutes*60)).Format("-07:00")
		rule := Rule{Cron: "@daily", Zone: offset}
		if _, err := CompileRunning(rule, 0); err != nil {
			if !strings.Contains(err.Error(), "is not the UTC offset of a time zone") {
				t.Errorf("%s: %v", offset, err)
			}
			continue
		}
		accepted++
		zone, err := time.LoadLocation(rule.Normalize().Zone)
		if err != nil {
			t.Fatal(err)
		}
		for at := time.UnixMilli(millis(t, newYear)); at.Year() <= lastYear; at = at.AddDate(0, 5, 0) {
			if got := at.In(zone).Format("-07:00"); got != offset {
				t.Fatalf("%s is stored as %v, which has the offset %s at %v", offset, zone, got, at)
			}
		}
	}
	if want := 27 + len(fractionalZones); accepted != want {
		t.Errorf("%d offsets are accepted, want %d", accepted, want)
	}
}

// A submitted rule is either valid as it is stored, or every rule in its remedy is well-formed.
func FuzzCompileRunning(f *testing.F) {
	for _, cron := range []string{"30 6 * * ? *", "cron(0 9 ? * 2#1 2030)", "0 0 9 ? * 2-6", "0 4 1-7 * */7"} {
		f.Add(cron, "+05:30")
		f.Add(cron, "Etc/GMT+2")
	}
	suggestion := regexp.MustCompile(`write '([^']*)'`)
	f.Fuzz(func(t *testing.T, cron, zone string) {
		rule := Rule{Cron: cron, Zone: zone}
		_, err := CompileRunning(rule, 0)
		if err == nil {
			rule.Notes()
			if stored := rule.Normalize(); stored.Normalize() != stored || isOffset(stored.Zone) {
				t.Errorf("%+v is stored as %+v", rule, stored)
			}
			return
		}
		for _, m := range suggestion.FindAllStringSubmatch(fault.As(err).Remedy, -1) {
			_, err := parseCron(m[1])
			if cmp.Or(err, checkQuestionMarks(m[1]), checkQuartzWeekdays(m[1])) != nil {
				t.Errorf("the remedy for %q suggests the invalid rule %q", cron, m[1])
			}
		}
	})
}

func TestCompileAcceptsQuartzYearAndLastDayOffset(t *testing.T) {
	for cron, runs := range map[string]string{
		"0 0 9 ? * MON *":    "27-01-04T09 27-01-11T09",
		"0 0 0,23 L-3 * ? *": "27-01-28T00 27-01-28T23 27-02-25T00 27-02-25T23 27-03-28T00",
		"0 9 l-1 feb *":      "27-02-27T09 28-02-28T09",
		"0 9 L-30 * *":       "27-01-01T09 27-03-01T09 27-05-01T09",
	} {
		times, run := compile(t, Rule{Cron: cron}), millis(t, newYear)
		for want := range strings.FieldsSeq(runs) {
			run = times.Next(run)
			if got := time.UnixMilli(run).UTC().Format("06-01-02T15"); got != want {
				t.Errorf("%q runs at %s, want %s", cron, got, want)
			}
		}
	}
	for _, cron := range []string{
		"0 9 L-0 * *", "0 9 L-31 * *", "0 9 L-3,5 * *", "0 9 5,L-3 * *", "0 9 L-3 * mon", "0 9 L-30 feb *",
		"0 0 ? * * * *", "0 0 9 * * ? * *",
	} {
		if _, err := CompileRunning(Rule{Cron: cron}, 0); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%q: got %v", cron, err)
		}
	}
}

func TestNormalizeDropsAWildcardYear(t *testing.T) {
	rule := Rule{Cron: "0 0 9 L JUL-SEP ? *"}.Normalize()
	if rule.Cron != "0 0 9 L JUL-SEP ?" {
		t.Errorf("the rule is %q", rule.Cron)
	}
}
