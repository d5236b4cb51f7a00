package main

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// ownFlagsInHelp returns the names of the flags that a help page lists, other than the global ones.
func ownFlagsInHelp(help string) (names []string) {
	_, own, _ := strings.Cut(help, "\nFlags:\n")
	own, _, _ = strings.Cut(own, "\nGlobal Flags:\n")
	for _, m := range regexp.MustCompile(`(?m)^ +(?:-\w, )?--([a-z-]+)`).FindAllStringSubmatch(own, -1) {
		names = append(names, m[1])
	}
	return names
}

func TestBenchHelpShowsOnlyOwnFlags(t *testing.T) {
	s := newShell(t)
	const common = "batch clients count help keys rate seed size target "
	for work, own := range map[string]string{
		"kv":    "api consistency duration hot keyspace op",
		"txn":   "api duration ids keyspace shape",
		"event": "duration groups hold ids members nack-percent op ordered time-ordered-ids",
		"timer": "due-in groups hold ids members nack-percent ordered over pending",
	} {
		want := slices.Sorted(strings.FieldsSeq(common + own))
		if got := ownFlagsInHelp(s.ok("bench", work, "--help")); !slices.Equal(got, want) {
			t.Errorf("bench %s shows %v, want %v", work, got, want)
		}
	}
}

func TestBenchHasTheBatchSizeThatItsHelpStates(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	const shared = " --count 20 --keys 10 --clients 2 -o json"
	for line, batch := range map[string]int{"kv --op put": 1, "txn": 1, "event --op put": 1, "timer --over 50ms": 100} {
		var got struct{ Ops, Batch int }
		out := s.ok(strings.Fields("bench " + line + shared)...)
		if err := json.Unmarshal([]byte(out), &got); err != nil || got.Ops != 20 || got.Batch != batch {
			t.Errorf("bench %s: %s (%v)", line, out, err)
		}
	}
}

func TestBenchFailsIfNoOperationSucceeds(t *testing.T) {
	// Each request exceeds the server's size limit.
	r := newShell(t).run("bench", "kv", "--count", "40", "--batch", "40", "--clients", "1", "--size", "1000000")
	if r.code == 0 || !strings.Contains(r.out, "errors") || !strings.Contains(r.err, "no operation succeeded") {
		t.Errorf("%+v", r)
	}
}

func TestBenchPrintsItsResultIfANodeIsGone(t *testing.T) {
	s := newFakeShell(t)
	s.server.Faults.Publish = func(*almanacv1.NewEvent) *almanacv1.Published {
		s.server.NodeList = []*almanacv1.Node{{NodeId: 1, Alive: true, Address: "gone:1"}}
		return nil
	}
	r := s.run("bench", "timer", "--pending", "1", "-o", "json")
	if r.code == 0 || !strings.Contains(r.out, `"pending":1`) || !strings.Contains(r.err, "cannot read the memory use") {
		t.Errorf("%+v", r)
	}
}

func TestBenchDoesNotThrottleItsPreparation(t *testing.T) {
	// At this rate, publishing the events would outlast the test's time limit.
	out := newShell(t).ok("bench", "event", "--op", "get", "--count", "5", "--rate", "0.001", "-o", "json")
	if !strings.Contains(out, `"ops":5`) {
		t.Error(out)
	}
}
