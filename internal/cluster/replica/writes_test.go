package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// If a write from an earlier term is no longer in this leader's log, its result depends on the
// entry that is applied at its index, not on the one appended there. Another replica may still have
// the write, become leader and commit it.
func TestWriteOfEarlierTermWaitsForItsIndex(t *testing.T) {
	cause := func() *fault.Error { return fault.NotLeaderOf(7, 2) }
	setUp := func() (q *appendedWrites, early, late, behind *Proposal, responses map[*Proposal]error) {
		responses = make(map[*Proposal]error)
		propose := func() *Proposal {
			p := new(Proposal)
			p.Done = func(_ command.Result, err error) { responses[p] = err }
			return p
		}
		q = &appendedWrites{}
		early, behind, late = propose(), propose(), propose()
		q.add(base.LogMark{Index: 12, Term: 2}, early)
		q.add(base.LogMark{Index: 13, Term: 2}, behind)
		q.add(base.LogMark{Index: 12, Term: 4}, late)
		if len(responses) != 0 {
			t.Fatalf("answered at once: %v", responses)
		}
		return q, early, late, behind, responses
	}

	q, early, late, behind, responses := setUp()
	if p := q.take(base.LogMark{Index: 12, Term: 2}, cause); p != early {
		t.Errorf("the write that was committed after all is not found, but %p", p)
	}
	if p := q.take(base.LogMark{Index: 13, Term: 2}, cause); p != behind || responses[late] == nil {
		t.Errorf("the one behind it is not found, but %p; the later one was answered %v", p, responses[late])
	}

	q, early, late, behind, responses = setUp()
	if p := q.take(base.LogMark{Index: 12, Term: 4}, cause); p != late || responses[early] == nil {
		t.Errorf("the later write is not found, but %p; the early one was answered %v", p, responses[early])
	}
	if responses[behind] != nil {
		t.Errorf("what waits above what is applied was answered: %v", responses[behind])
	}
	if p := q.take(base.LogMark{Index: 13, Term: 4}, cause); p != nil || responses[behind] == nil {
		t.Errorf("%p; the one that another took the place of was answered %v", p, responses[behind])
	}
}
