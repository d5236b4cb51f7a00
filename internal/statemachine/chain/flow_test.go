package chain

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// fixedFlow is a replication.Flow whose result does not depend on this range.
type fixedFlow func() bool

func (fixedFlow) NoteAck(base.NodeID, clock.Mono) {}

func (f fixedFlow) Moving(base.NodeID, clock.Mono) bool { return f() }

func TestHeadReportsNeighbourOnlyIfItsEntriesHaveStalled(t *testing.T) {
	moving := true
	w := newChain(t, func(o *Options) { o.Flow = fixedFlow(func() bool { return moving }) })
	w.onlyUrgent = true
	head := w.peer(1).machine
	if _, err := head.Propose(base.EntryCommand, []byte("x")); err != nil {
		t.Fatal(err)
	}
	w.ticks(50)
	if st := head.Status(); st.WaitsFor != 0 && w.now.Sub(st.Since) > (probeTicks+1)*testTick {
		t.Errorf("behind the entries of other ranges, the status is %+v", st)
	}
	moving = false
	w.ticks(10)
	if st := head.Status(); st.WaitsFor != 2 || w.now.Sub(st.Since) < 8*testTick {
		t.Errorf("with stalled entries, the status is %+v", st)
	}
}
