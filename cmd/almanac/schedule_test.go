package main

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestScheduleNextPrintsRunsAcrossDaylightSaving(t *testing.T) {
	s := newShell(t)
	next := []string{"schedule", "next", "--cron", "30 2 * * *", "--tz", "Europe/Berlin", "--count", "2", "--from"}
	s.want(s.ok(append(next, "2027-03-27")...), "Sat 2027-03-27 02:30:00 CET\nSun 2027-03-28 03:00:00 CEST\n")
	const repeated = `{"run_ms":1824942600000}` + "\n" + `{"run_ms":1825032600000}` + "\n"
	if got := s.ok(append(next, "2027-10-31 00:00", "-o", "json")...); got != repeated {
		t.Errorf("got %s", got)
	}
}

func TestScheduleAndPushFlagsAreValidatedLocally(t *testing.T) {
	s := newShell(t)
	for line, want := range map[string]string{
		"schedule|put|t|s":                                  "--cron or --every is missing",
		"schedule|put|t|s|--cron|@daily|--every|1h":         "cannot be combined",
		"schedule|put|t|s|--cron|0 0 0 * * * 2030":          "five or six fields",
		"schedule|put|t|s|--cron|0 0 30 2 *":                "never matches",
		"schedule|put|t|s|--cron|@daily|--tz|Mars/Base":     "unknown time zone",
		"schedule|put|t|s|--cron|@daily|--tz|":              "--tz must not be empty",
		"schedule|put|t|s|--every|500ms":                    "at least 1s",
		"schedule|put|t|s|--every|1s|--catch-up|some":       "all or none",
		"schedule|next|--cron|@daily|--count|0":             "--count must be",
		"group|create|t|--group|g|--push|":                  "--push needs a URL",
		"group|alter|t|--group|g|--push|https://a:b@c.test": "password",
		"group|alter|t|--group|g|--push-secret-file|":       "must not be empty",
		"group|alter|t|--group|g|--push-secret-file|-":      "malformed",
	} {
		if r := s.input("not a secret!", strings.Split(line, "|")...); r.code != cli.ExitUsage ||
			!strings.Contains(r.err, want) {
			t.Errorf("%s: got %+v, want %q", line, r, want)
		}
	}
}
