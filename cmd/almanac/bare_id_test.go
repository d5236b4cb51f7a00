package main

import (
	"strings"
	"testing"
)

func TestCommandsFindAnEventWithoutItsKey(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "8")
	s.ok("group", "create", "t", "--group", "g")
	for _, id := range []string{"a", "b"} {
		s.ok("event", "publish", "t", "1", "--id", id, "--key", "ann", "--in", "1h")
	}
	s.wantOutput("event get t --id a", "ann")
	s.wantOutput("event reschedule t --id a --in 2h", "^moved")
	s.ok("event", "signal", "t", "paid", "--id", "a")
	s.wantFailure("event retry t --group g --id a", 1, "waiting for its first attempt")
	s.wantOutput("event cancel t --id a --key=", "^not_found")
	s.wantOutput("event cancel t --id a", "^cancelled")
	if r := s.input("cancel t id b\n", "txn"); r.code != 0 {
		t.Errorf("the transaction has the result %+v", r)
	}
	s.wantOutput("event cancel t --id b --key ann", "^already_cancelled")

	s.ok("event", "publish", "t", "1", "--id", "a", "--key", "bob", "--in", "1h")
	if r := s.run("event", "cancel", "t", "--id", "a"); r.code == 0 || !strings.Contains(r.err, "names several jobs") {
		t.Errorf("the cancel of a shared ID has the result %+v", r)
	}
}
