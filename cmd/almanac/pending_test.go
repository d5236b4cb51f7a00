package main

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestListAndGetCommands(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("event", "publish", "t", "later", "--at", "2100-01-01T00:00:00.123Z", "--id", "a")
	s.ok("event", "publish", "t", "sooner", "--at", "2099-01-01T00:00:00Z", "--id", "b", "--key", "k")
	s.ok("event", "publish", "t", "now")
	if r := s.input(`{"headers":{"shop":"Ulm"},"at":"2098-01-01T00:00:00Z","id":"h"}`, "event", "publish", "t",
		"--file", "-"); r.code != cli.ExitDone {
		t.Fatalf("%+v", r)
	}
	for _, header := range []string{"shop=Ulm", "shop = Ulm"} {
		if out := s.ok("event", "list", "t", "--header", header); strings.Count(out, "id=h") != 1 {
			t.Errorf("with the header %q: %s", header, out)
		}
	}
	s.ok("event", "cancel", "t", "--id", "h")
	out := s.ok("event", "list", "t", "-o", "json")
	const b = `{"topic":"t","partition":0,"position":"4070908800000-1","handle":"4070908800000-1","id":"b","key":"k","state":"pending","due_ms":4070908800000,"size":`
	if lines := strings.Split(out, "\n"); len(lines) != 3 || !strings.HasPrefix(lines[0], b) ||
		!strings.HasSuffix(lines[0], `,"headers":{},"payload":"sooner"}`) || !strings.Contains(lines[1], `"id":"a"`) {
		t.Errorf("listed %s", out)
	}
	if out := s.ok("event", "list", "t", "--from", "2100-01-01 00:00", "--tz",
		"UTC"); out != "t/0 4102444800123-0 due Fri 2100-01-01 00:00:00.123 UTC id=a later\n" {
		t.Errorf("listed %s", out)
	}
	if out := s.ok("event", "list", "t", "--state", "due"); !strings.HasSuffix(out, " now\n") ||
		strings.Count(out, "\n") != 1 {
		t.Errorf("listed %s", out)
	}
	if out := s.ok("event", "list", "t", "--state", "all", "--limit", "2", "-o", "json"); strings.Count(out,
		"\n") != 2 {
		t.Errorf("listed %s", out)
	}
	s.ok("event", "subscribe", "t", "--group", "g", "--count", "1")
	if out := s.ok("event", "get", "t", "--id", "b", "--key", "k", "-o", "json"); !strings.HasPrefix(out, b) ||
		!strings.Contains(out,
			`"groups":[{"group":"g","state":"unsettled","failures":0,"since_ms":0,"until_ms":0,"next_ms":0}],`+
				`"records":[{"group":"g","status":"pending","wait_reason":"due_time","next_ms":4070908800000,`) {
		t.Errorf("got %s", out)
	}
	if out := s.ok("event", "get", "t", "--at-position", "4102444800123-0", "--partition", "0"); !strings.Contains(out,
		"groups     g unsettled\n") {
		t.Errorf("got %s", out)
	}
	s.ok("event", "publish", "t", "p", "--id", "f")
	s.ok("event", "subscribe", "t", "--group", "g", "--count", "1", "--nack", "--nack-delay", "1h")
	if out := s.ok("event", "get", "t", "--id", "f", "-o", "json"); !strings.Contains(out,
		`"groups":[{"group":"g","state":"retrying","failures":1,"since_ms":0,"until_ms":0,"next_ms":1`) {
		t.Errorf("got %s", out)
	}
	if out := s.ok("event", "get", "t", "--id", "f"); !strings.Contains(out,
		"groups     g retrying failures=1 again ") {
		t.Errorf("got %s", out)
	}
	if r := s.run("event", "get", "t", "--id", "c"); r.code != 1 || !strings.Contains(r.err, "not_found") {
		t.Errorf("got %+v", r)
	}
}

func TestCancelAndRescheduleCommands(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("event", "publish", "t", "p", "--at", "2100-01-01T00:00:00Z", "--id", "a")
	s.want(s.ok("event", "reschedule", "t", "--id", "a", "--at", "2099-01-01T00:00:00Z", "--payload", "q",
		"-o", "json"),
		`{"answer":"moved","position":"N-1","due_ms":N}`+"\n")
	if out := s.ok("event", "reschedule", "t", "--id", "a", "--at", "2098-01-01 00:00", "--tz",
		"UTC"); out != "moved to t/0 4039372800000-2 due Wed 2098-01-01 00:00:00.000 UTC\n" {
		t.Errorf("got %s", out)
	}
	if out := s.ok("event", "list", "t"); !strings.HasSuffix(out, " q\n") {
		t.Errorf("listed %s", out)
	}
	s.want(s.ok("event", "cancel", "t", "--id", "a", "-o", "json"), `{"answer":"cancelled"}`+"\n")
	s.want(s.ok("event", "cancel", "t", "--id", "a"), "already_cancelled\n")
	s.want(s.ok("event", "reschedule", "t", "--id", "a", "--in", "1h"), "already_cancelled\n")
	s.ok("event", "publish", "t", "p", "--id", "now")
	s.want(s.ok("event", "reschedule", "t", "--id", "now", "--in", "1h"), "already_due\n")
}

func TestCancelManyCommand(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("event", "publish", "t", "p", "--in", "1h", "--id", "a", "--count", "3")
	s.ok("event", "publish", "t", "p", "--in", "1h", "--key", "k")
	for _, args := range [][]string{
		{"--id=", "--key=k"}, {"--id-prefix=", "--key=k"}, {"--id-prefix=a-", "--key="}, {"--to=", "--key=k"},
	} {
		if r := s.run(append([]string{"event", "cancel", "t"}, args...)...); r.code != cli.ExitUsage ||
			!strings.Contains(r.err, "must not be empty") {
			t.Errorf("%q: %+v", args, r)
		}
	}
	s.want(s.ok("event", "cancel", "t", "--id-prefix", "a-", "--dry-run", "-o", "json"),
		`{"cancelled":3,"withdrawn":0,"handed_out":0,"dry_run":true}`+"\n")
	s.want(s.ok("event", "cancel", "t", "--id-prefix", "a-"), "cancelled 3 events\n")
	s.want(s.ok("event", "cancel", "t", "--key", "k", "--dry-run"), "1 event would be cancelled\n")
	s.want(s.ok("event", "cancel", "t", "--all", "-o", "json"), `{"cancelled":1,"withdrawn":0,"handed_out":0}`+"\n")
}

// An unknown zone in TZ must not be treated as UTC.
func TestLocalTimeZone(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	t.Setenv("TZ", "Asia/Kolkata")
	if out := s.ok("event", "publish", "t", "x", "--at", "2100-01-01 09:00"); !strings.HasSuffix(out,
		" due Fri 2100-01-01 09:00:00.000 IST\n") {
		t.Errorf("published %s", out)
	}
	for _, name := range []string{"CET-1", "Europ/Berlin", "/nowhere/at/all"} {
		t.Setenv("TZ", name)
		for _, args := range [][]string{
			{"event", "publish", "t", "x", "--at", "2100-01-01 09:00"}, {"event", "list", "t", "--from", "9:00"},
			{"event", "count", "t", "--by", "day"},
			{"group", "create", "t", "--group", "g", "--start", "yesterday 9:00"},
		} {
			if r := s.run(args...); r.code != cli.ExitUsage || !strings.Contains(r.err, "TZ="+name) {
				t.Errorf("TZ=%s, %q: %+v", name, args, r)
			}
		}
		s.ok("event", "publish", "t", "x", "--at", "2100-01-01 09:00 +0530")
		s.ok("event", "publish", "t", "x", "--in", "5s")
	}
}
