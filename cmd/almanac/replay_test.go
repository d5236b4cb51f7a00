package main

import (
	"strings"
	"testing"
)

func TestReplayCommand(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	if r := s.run("event", "replay", "t"); r.code != 0 || r.out != "" || r.err != "no due events match\n" {
		t.Errorf("nothing is due: %+v", r)
	}
	if r := s.run("event", "replay", "t", "-o", "json"); r.code != 0 || r.out+r.err != "" {
		t.Errorf("nothing is due: %+v", r)
	}
	s.ok("event", "publish", "t", "first", "--id", "a")
	s.ok("event", "publish", "t", "second", "--id", "b")
	s.ok("event", "publish", "t", "later", "--in", "1h")
	if out := s.ok("event", "replay", "t"); strings.Count(out, "\n") != 2 || !strings.HasSuffix(out, " id=b second\n") {
		t.Errorf("replayed %s", out)
	}
	out := s.ok("event", "replay", "t", "--id-prefix", "b", "--count", "1", "--speed", "2", "-o", "json")
	if !strings.HasPrefix(out, `{"topic":"t","partition":0,"position":"`) ||
		!strings.HasSuffix(out, `"payload":"second"}`+"\n") {
		t.Errorf("replayed %s", out)
	}
	at := out[strings.Index(out, `position":"`)+11:]
	if out := s.ok("event", "replay", "t", "--partition", "0", "--position",
		at[:strings.Index(at, `"`)]); strings.Count(out, "\n") != 1 {
		t.Errorf("from a position: %s", out)
	}

	if r := s.run("event", "replay", "t", "--group", "g"); r.code != 1 || !strings.Contains(r.err, "not_found") {
		t.Errorf("into no group: %+v", r)
	}
	s.ok("event", "subscribe", "t", "--group", "g", "--count", "2")
	s.want(s.ok("event", "replay", "t", "--group", "g", "--id-prefix", "b", "--rate", "100", "-o", "json"),
		`{"topic":"t","group":"g","replayed":1}`+"\n")
	if out := s.ok("event", "subscribe", "t", "--group", "g", "--count", "1"); !strings.HasSuffix(out, " second\n") {
		t.Errorf("the group gets %s", out)
	}
}

func TestTailCommand(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("event", "publish", "t", "first", "--id", "a")
	s.ok("event", "publish", "t", "second", "--id", "b", "--in", "50ms")
	out := s.ok("event", "tail", "t", "--from", "2026-01-01 9:00", "--count", "2")
	if lines := strings.Split(out, "\n"); len(lines) != 3 || !strings.HasSuffix(lines[0], " id=a first") ||
		!strings.HasSuffix(lines[1], " id=b second") {
		t.Errorf("it prints %s", out)
	}
	if r := s.run("event", "tail", "none"); r.code != 1 || !strings.Contains(r.err, "not_found") {
		t.Errorf("of no topic: %+v", r)
	}
}
