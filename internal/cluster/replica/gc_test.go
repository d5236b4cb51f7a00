package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// collect returns a batch of a pass that began now. It deletes all that the pass would, and err
// says how that went.
func (g *rig) collect(limit base.Timestamp) (c *Collect, err *error) {
	g.t.Helper()
	d := g.r.Visible().Descriptor
	walk, e := mvcc.Collect(g.eng, d.Span, limit)
	g.must(e)
	garbage, _, e := walk.Next(1 << 10)
	g.must(e)
	g.must(walk.Close())
	err = new(error)
	return &Collect{Descriptor: d, Garbage: garbage, Done: func(e error) { *err = e }}, err
}

// S1: the state record reflects what remains after a garbage collection step.
func TestGCCommitsDeletesWithStateRecord(t *testing.T) {
	g := newRig(t, userRange)
	told := int64(0)
	g.r.opts.Observe = observe.Join(observe.Listener{Collected: func(bytes int64) { told += bytes }})
	g.serve()
	g.do(put("a", "1"), 100)
	g.do(put("a", "2"), 200)
	before := g.stored().Old
	c, err := g.collect(200)
	g.turn(c)
	old, e := mvcc.OldBytes(g.eng, g.r.state.Descriptor.Span)
	g.must(e)
	if *err != nil || before == 0 || told != before || old != 0 || g.stored().Old != 0 || g.r.Visible().Old != 0 ||
		g.value("a") != "2" {
		t.Errorf("%v; %d old bytes before, then %d, %d in the record; a=%s",
			*err, before, old, g.stored().Old, g.value("a"))
	}
}

// K8: a snapshot may restore versions that a GC pass has deleted. If the pass continued, it would
// delete the tombstone that hides them.
func TestGCPassIsAbortedBySnapshot(t *testing.T) {
	g := newRig(t, userRange)
	g.m.follow(102, 99, put("a", "1"))
	g.commit()
	c, err := g.collect(1000)
	mark := base.LogMark{Index: 40, Term: g.m.st.Term}
	s, _ := g.arrived(mark, mark)
	g.turn(s)
	g.turn(c)
	if fault.KindOf(*err) != fault.Unavailable {
		t.Errorf("a batch from before the snapshot: %v", *err)
	}
	if c, err = g.collect(1000); *err != nil {
		t.Error(*err)
	}
	if g.turn(c); *err != nil {
		t.Errorf("a batch of the next pass: %v", *err)
	}
}
