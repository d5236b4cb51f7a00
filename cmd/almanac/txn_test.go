package main

import (
	"strings"
	"testing"
)

func TestTxnReportsFailedCondition(t *testing.T) {
	s := newShell(t)
	const lock = "if lock absent\nput lock mine\n"
	for _, x := range []struct {
		script string
		code   int
		out    string
	}{
		{lock, 0, "done"},
		{lock, 1, "a condition does not hold, so nothing was done"},
		{lock + "else", 0, "a condition does not hold, so nothing was done"},
		{lock + "else\nput waiting me", 0, "a condition does not hold, so the else part was done"},
	} {
		r := s.input(x.script, "txn")
		if r.code != x.code || !strings.HasPrefix(r.out, x.out+", revision ") ||
			strings.Contains(r.err, "compare_failed") != (x.code == 1) {
			t.Errorf("%q: %+v", x.script, r)
		}
	}
}

func TestTxnRefusesUnboundedDelete(t *testing.T) {
	s := newShell(t)
	s.ok("kv", "put", "a", "1")
	for _, script := range []string{`del "" prefix`, "del a to ''", "if a exists\nelse\ndel '' PREFIX"} {
		if r := s.input(script, "txn"); r.code != 2 || !strings.Contains(r.err, "almanac kv del") {
			t.Errorf("%q: %+v", script, r)
		}
	}
	if r := s.input("in shop\ndel '' prefix", "txn"); !strings.Contains(r.err, "--keyspace shop") {
		t.Errorf("the remedy would delete in another keyspace: %+v", r)
	}
	if r := s.input(`get "" prefix`, "txn", "-o", "json"); !strings.Contains(r.out, `"key":"a"`) {
		t.Errorf("the read of all keys: %+v", r)
	}
}

func TestDeleteWithAnEmptyBoundRequiresYes(t *testing.T) {
	s := newShell(t)
	for _, bounds := range [][]string{{"", "--prefix"}, {"", ""}, {"a", ""}, {"", "z"}} {
		s.ok("kv", "put", "m", "1")
		del := append([]string{"kv", "del"}, bounds...)
		if r := s.run(del...); r.code != 2 || !strings.Contains(r.err, "add --yes") {
			t.Errorf("%q: %+v", bounds, r)
		}
		s.want(s.ok(append(del, "--yes")...), "deleted 1\n")
	}
}

func TestConditionsRefuseOrderingAValueAgainstABareNumber(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	for _, r := range []result{
		s.input("if debt value > 50\nput a 1", "txn"),
		s.input("publish t x only if debt value < 50", "txn"),
		s.run("event", "publish", "t", "x", "--only-if", "debt value > 50"),
		s.input(`{"payload":"x","only_if":"debt value > 50"}`, "event", "publish", "t", "--file", "-"),
	} {
		if r.code == 0 || !strings.Contains(r.err, `write "50"`) {
			t.Errorf("got %+v", r)
		}
	}
	s.want(s.ok("event", "list", "t", "--state", "all"), "")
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
