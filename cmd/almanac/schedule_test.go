package main

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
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

func TestScheduleNextPrintsNotesToStderr(t *testing.T) {
	next := []string{"schedule", "next", "--cron", "0 0 9 9 * 2", "--tz", "EST", "--from", "2027-07-01", "--count", "1"}
	r := newShell(t).run(next...)
	if r.out != "Tue 2027-07-06 09:00:00 EST\n" || strings.Count(r.err, "note: ") != 2 ||
		!strings.Contains(r.err, "Spring") || !strings.Contains(r.err, "America/New_York") {
		t.Errorf("got %+v", r)
	}
	if r = newShell(t).run(append(next, "-o", "json")...); strings.Count(r.err, `{"note":"`) != 2 {
		t.Errorf("got %+v", r)
	}
}

func TestSchedulePutPrintsNotesAndTheNextThreeRuns(t *testing.T) {
	sh, node := newShell(t), almanactest.StartAt(t, time.Date(2090, 1, 1, 0, 0, 0, 0, time.UTC))
	sh.node = func() *almanactest.Server { return node }
	sh.ok("topic", "create", "t")
	put := func(more ...string) result {
		return sh.run(append([]string{"schedule", "put", "t", "s", "--cron", "0 9 * * *", "--tz", "+05:30"}, more...)...)
	}
	const runs = "  Sun 2090-01-01 09:00:00 IST\n  Mon 2090-01-02 09:00:00 IST\n  Tue 2090-01-03 09:00:00 IST\n"
	for range 2 { // the second put changes nothing
		if r := put(); r.code != 0 || !strings.HasPrefix(r.err, "note: ") || !strings.HasSuffix(r.err, runs) ||
			strings.Count(r.out, "\n") != 2 || !strings.Contains(r.out, "Asia/Kolkata") {
			t.Errorf("got %+v", r)
		}
	}
	if r := put("-o", "json"); !strings.Contains(r.out, `"next_runs_ms":[3786924600000,3787011000000,3787097400000]`) {
		t.Errorf("got %+v", r)
	}
	// The node applies the same rules to programs that use the API.
	s, err := node.Client().Schedules.Put(t.Context(), "t", "s",
		client.ScheduleDefinition{Cron: "0 9 * * *", TimeZone: "-0300"})
	if err != nil || s.TimeZone != "Etc/GMT+3" {
		t.Errorf("got %+v, %v", s, err)
	}
	_, err = node.Client().Schedules.Put(t.Context(), "t", "s", client.ScheduleDefinition{Cron: "30 6 * * ? *"})
	if client.ReasonOf(err) != client.ReasonInvalid {
		t.Errorf("a rule from AWS: %v", err)
	}
}

func TestScheduleWithNoOverlapDoesNotPileUpAndSurvivesARestore(t *testing.T) {
	sh, node := newShell(t), almanactest.StartAt(t, time.Date(2090, 1, 1, 0, 1, 0, 0, time.UTC))
	sh.node = func() *almanactest.Server { return node }
	contains := func(got, want string) {
		t.Helper()
		if !strings.Contains(got, want) {
			t.Errorf("%s lacks %s", got, want)
		}
	}
	wantRuns := func(topic string, want int) {
		t.Helper()
		got := 0
		for _, err := range node.Client().Events.List(t.Context(), topic, client.EventFilter{All: true}, 0) {
			if err != nil {
				t.Fatal(err)
			}
			got++
		}
		if got != want {
			t.Errorf("topic %s has %d runs, want %d", topic, got, want)
		}
	}
	sh.ok("topic", "create", "t", "--partitions", "1")
	sh.ok("group", "create", "t", "--group", "g")
	sh.ok("schedule", "put", "t", "s", "--cron", "@hourly")
	contains(sh.ok("schedule", "put", "t", "s", "--cron", "@hourly", "--no-overlap"), "2090-01-01 01:00:00")
	wantRuns("t", 0)
	contains(node.Next().UTC().String(), "2090-01-01 01:00")
	wantRuns("t", 1)
	node.Advance(6 * time.Hour)
	wantRuns("t", 1)
	contains(sh.ok("schedule", "show", "t", "s", "-o", "json"), `"skipped":6,"no_overlap":true`)

	dir := t.TempDir()
	sh.ok("backup", "create", dir, "--no-throttle")
	sh.ok("event", "subscribe", "t", "--group", "g", "--count", "1")
	node.Advance(3 * time.Hour)
	wantRuns("t", 2)

	// The first run is unfinished in the backup.
	sh.ok("restore", dir, "--topic", "t=copy", "--no-throttle")
	node.Advance(time.Hour)
	wantRuns("copy", 1)
	sh.ok("group", "resume", "copy", "--group", "g")
	sh.ok("event", "subscribe", "copy", "--group", "g", "--count", "1")
	node.Advance(time.Hour)
	wantRuns("copy", 2)
}

func TestScheduleAndPushFlagsAreValidatedLocally(t *testing.T) {
	s := newShell(t)
	for line, want := range map[string]string{
		"schedule|put|t|s":                                        "--cron or --every is missing",
		"schedule|put|t|s|--cron|@daily|--every|1h":               "cannot be combined",
		"schedule|put|t|s|--cron|0 0 0 * * * 2030":                "five or six fields",
		"schedule|put|t|s|--cron|0 0 30 2 *":                      "never matches",
		"schedule|put|t|s|--cron|@daily|--tz|Mars/Base":           "unknown time zone",
		"schedule|put|t|s|--cron|@daily|--tz|":                    "--tz must not be empty",
		"schedule|put|t|s|--cron|30 6 * * ? *":                    "from AWS, write '30 6 * * *'",
		"schedule|put|t|s|--every|500ms":                          "at least 1s",
		"schedule|put|t|s|--every|1s|--catch-up|some":             "all or none",
		"schedule|put|t|s|--every=1s|--catch-up=all|--no-overlap": "cannot be combined",
		"schedule|next|--cron|@daily|--count|0":                   "--count must be",
		"group|create|t|--group|g|--push|":                        "--push needs a URL",
		"group|alter|t|--group|g|--push|https://a:b@c.test":       "password",
		"group|alter|t|--group|g|--push-secret-file|":             "must not be empty",
		"group|alter|t|--group|g|--push-secret-file|-":            "malformed",
	} {
		if r := s.input("not a secret!", strings.Split(line, "|")...); r.code != cli.ExitUsage ||
			!strings.Contains(r.err, want) {
			t.Errorf("%s: got %+v, want %q", line, r, want)
		}
	}
}
