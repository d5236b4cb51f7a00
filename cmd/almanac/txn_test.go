package main

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestTxnReportsFailedCondition(t *testing.T) {
	s := newShell(t)
	const lock = "if lock absent\nput lock mine\n"
	for _, x := range []struct {
		script, flag string
		code         int
		out          string
	}{
		{lock, "--exit-code", 0, "done"},
		{lock, "--exit-code=false", 0, "a condition does not hold, so nothing was done"},
		{lock, "--exit-code", 1, "a condition does not hold, so nothing was done"},
		{lock + "else\nput waiting me", "--exit-code", 1, "a condition does not hold, so the else part was done"},
	} {
		r := s.input(x.script, "txn", x.flag)
		if r.code != x.code || !strings.HasPrefix(r.out, x.out+", revision ") ||
			strings.Contains(r.err, "compare_failed") != (x.code == 1) {
			t.Errorf("%q with %s: %+v", x.script, x.flag, r)
		}
	}
}

func TestTxnWarnsOfUnboundedDelete(t *testing.T) {
	s := newShell(t)
	s.ok("keyspace", "create", "shop")
	for script, want := range map[string]string{
		"in shop\ndel \"\" prefix":                      "line 2 deleted every key in keyspace shop;",
		"in shop\ndel a to ''":                          `line 2 deleted every key from "a" on in keyspace shop;`,
		"in shop\ndel a prefix":                         "",
		"in shop\nif a absent\ndel \"\" prefix\nelse\n": "",
	} {
		s.ok("kv", "put", "--keyspace", "shop", "a", "1")
		r := s.input(script, "txn")
		if r.code != 0 || !strings.Contains(r.err, want) || (want == "") != (r.err == "") {
			t.Fatalf("%q: %+v", script, r)
		}
		if _, remedy, ok := strings.Cut(r.err, "with: almanac "); ok {
			s.want(s.ok(strings.Fields(remedy)...), "a\t1\n")
		}
	}
	if r := s.input(`del "" prefix`, "txn", "-o", "json"); !json.Valid([]byte(r.err)) {
		t.Errorf("the warning is not JSON: %q", r.err)
	}
}

func TestTxnCancelsIfPending(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("event", "publish", "t", "pay", "--id", "a", "--in", "1h")
	for range 2 { // the second time the event is gone
		if r := s.input("put order paid\ncancel t id a if pending", "txn"); r.code != 0 {
			t.Errorf("%+v", r)
		}
	}
	if r := s.input("cancel t id a", "txn"); !strings.Contains(r.err, "item_refused") {
		t.Errorf("a plain cancel of the cancelled event: %+v", r)
	}
}

func TestHelpExplainsComparisons(t *testing.T) {
	s := newShell(t)
	for _, help := range []string{s.ok("txn", "--help"), s.ok("event", "publish", "--help")} {
		if !strings.Contains(help, "compare as bytes") || !strings.Contains(help, "missing key") {
			t.Errorf("the help does not explain comparisons of values:\n%s", help)
		}
	}
}
