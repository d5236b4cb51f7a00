package chain

import (
	"flag"
	"hash/maphash"
	"slices"
	"testing"
)

var (
	epochs  = flag.Int("epochs", 2, "how many records placement may write, including the first; at most 5")
	writes  = flag.Int("writes", 1, "how many writes clients may send; at most 7")
	seals   = flag.Int("seals", 0, "how many times the range may change its protocol")
	crashes = flag.Int("crashes", 1, "how many crashes may occur")
)

// omitted is the safety rule that the current search disables. The rules are named after the
// corresponding injected bugs of the mutation tests.
var omitted string

// omit reports whether the current search disables a rule.
func omit(rule string) bool { return omitted == rule }

// step is the last transition on a path from the initial state. It links to the previous step.
type step struct {
	before *step
	action
}

func (s *step) trace() (lines []string) {
	for ; s != nil; s = s.before {
		lines = append(lines, s.String())
	}
	slices.Reverse(lines)
	return lines
}

// search visits all states reachable from first, breadth first. It returns the number of states
// visited. If a state violates an invariant, it also returns that invariant and the shortest trace
// to the state.
func search(first state, l limits) (states int, broken invariant, trace []string) {
	type place struct {
		state
		by *step
	}
	one, two := maphash.MakeSeed(), maphash.MakeSeed()
	seen := make(map[[2]uint64]struct{}) // 128-bit hashes of the states; collisions are negligible
	var next []place
	visit := func(s *state, by func() *step) {
		key := [2]uint64{maphash.Comparable(one, *s), maphash.Comparable(two, *s)}
		if _, known := seen[key]; !known && broken == "" {
			seen[key] = struct{}{}
			next = append(next, place{*s, by()})
			if broken = s.check(); broken != "" {
				trace = next[len(next)-1].by.trace()
			}
		}
	}
	visit(&first, func() *step { return nil })
	for len(next) > 0 && broken == "" {
		now := next
		next = nil
		for i := range now {
			now[i].visit(l, func(s *state, by action) {
				visit(s, func() *step { return &step{now[i].by, by} })
			})
		}
	}
	return len(seen), broken, trace
}

// chainOf returns a chain in its first epoch, with empty logs and the given roles.
func chainOf(roles ...role) state {
	s := state{latest: 1}
	first := s.record(1)
	first.term = 1
	n := 0
	for i, r := range roles {
		first.roles[i] = r
		s.replicas[i] = replica{epoch: 1, active: r != out}
		if r >= joining {
			first.path[n] = uint8(i + 1)
			n++
		}
	}
	return s
}

// TestEveryStateSatisfiesInvariants checks every reachable state of a chain with three members, and
// of a chain that is adding a third member.
func TestEveryStateSatisfiesInvariants(t *testing.T) {
	if *epochs > maxEpochs || *writes >= configures {
		t.Fatal("-epochs must be at most 5, and -writes at most 7")
	}
	l := limits{uint8(*epochs), uint8(*writes), uint8(*crashes), uint8(*seals)}
	for _, first := range []state{chainOf(serving, serving, serving), chainOf(serving, serving, syncing)} {
		states, broken, trace := search(first, l)
		t.Logf("%d states", states)
		if broken != "" {
			t.Errorf("%q does not hold:\n%s", broken, trace)
		}
	}
}

// TestEachRuleIsNeeded disables one safety rule at a time. The search must then find a violation.
func TestEachRuleIsNeeded(t *testing.T) {
	defer func() { omitted = "" }()
	for _, rule := range []struct {
		name  string
		first state
		limits
	}{
		{"head-keeps-term", chainOf(serving, serving, serving), limits{2, 1, 1, 0}},
		{"forward-unverified", chainOf(serving, serving, serving), limits{2, 1, 1, 0}},
		{"not-truncated", chainOf(serving, serving, serving), limits{2, 1, 1, 0}},
		{"commits-on-own-save", chainOf(serving, serving, serving), limits{2, 1, 1, 0}},
		{"tail-query-skipped", chainOf(serving, serving, serving), limits{1, 1, 0, 0}},
		{"tail-answers-early", chainOf(serving, serving, serving), limits{2, 1, 0, 0}},
		{"tail-without-lease", chainOf(serving, serving, serving), limits{2, 1, 0, 0}},
		{"lease-not-waited", chainOf(serving, serving, serving), limits{2, 1, 0, 0}},
		{"head-commit", chainOf(serving, serving, serving), limits{1, 1, 0, 0}},
		{"join-as-head", chainOf(serving, serving, syncing), limits{2, 1, 0, 0}},
		{"joined-counts-as-serving", chainOf(serving, serving, syncing), limits{3, 1, 0, 0}},
		{"grant-to-stale", chainOf(serving, serving, serving), limits{3, 1, 0, 0}},
		{"switch-with-laggard", chainOf(serving, serving, serving), limits{2, 1, 0, 1}},
		{"end-forgotten", chainOf(serving, serving, serving), limits{2, 0, 1, 1}},
		{"lease-of-old-report", chainOf(serving, serving, serving), limits{3, 1, 1, 0}},
	} {
		t.Run(rule.name, func(t *testing.T) {
			omitted = rule.name
			states, broken, trace := search(rule.first, rule.limits)
			if broken == "" {
				t.Fatalf("none of %d states violates an invariant", states)
			}
			t.Logf("%d states; %q is violated by this trace:", states, broken)
			for _, line := range trace {
				t.Log("  ", line)
			}
		})
	}
}
