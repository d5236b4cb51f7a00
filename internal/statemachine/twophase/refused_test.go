package twophase

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A range that has rejected its prewrite receives no further message about the attempt, and the
// client gets a definite error. If an earlier message may still prepare the part, the range must be
// told that the attempt is aborted.
func TestCoordinatorHandlesRejectedPrewrite(t *testing.T) {
	for name, c := range map[string]struct {
		keys  string // each in another range. The last one refuses
		never bool
		why   fault.Kind
		told  int // ranges that hear of the end
		doubt bool
	}{
		"alone":                         {"a", true, fault.Busy, 0, false},
		"one of three":                  {"abc", true, fault.Busy, 2, false},
		"for good":                      {"abc", true, fault.Conflict, 2, false},
		"it may still prepare the part": {"abc", false, fault.Busy, 3, true},
	} {
		var writes [][]mvcc.Write
		for i := range c.keys {
			writes = append(writes, []mvcc.Write{{Key: []byte(c.keys[i : i+1])}})
		}
		m := NewCoordinator(base.Attempt{Random: 1}, 0, nil, writes, nil)
		told := map[string]bool{}
		send := m.Begin()
		refuses := send[len(send)-1]
		if v := m.Verdict(); v != nil {
			t.Fatal(name, v)
		}
		for next := m.HandleResponse(refuses, Response{NeverPrepared: c.never},
			fault.New(c.why, "no")); len(next) > 0; next = next[1:] {
			o := next[0].Body.(*Outcome)
			if o.Committed != 0 || told[string(o.Anchor)] {
				t.Errorf("%s: %s hears %+v", name, o.Anchor, o)
			}
			told[string(o.Anchor)] = true
			next = append(next, m.HandleResponse(next[0], Response{Record: Record{State: Aborted}}, nil)...)
		}
		v := m.Verdict()
		if !m.Ended() || v == nil || v.Committed != 0 || v.Ambiguous != c.doubt ||
			v.Final != (c.why == fault.Conflict) || fault.KindOf(v.Cause) != c.why {
			t.Errorf("%s: the client hears %+v", name, v)
		}
		if len(told) != c.told || c.never && told[c.keys[len(c.keys)-1:]] {
			t.Errorf("%s: these hear of the end: %v", name, told)
		}
		if late := m.HandleResponse(send[0], Response{Record: Record{State: Prepared, At: 5}}, nil); late != nil {
			t.Errorf("%s: a late answer leads to %+v", name, late)
		}
	}
}
