package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

var attempt = base.Attempt{Expires: base.TimestampAt(1 << 40), Random: 7}

// lockKeys lets an attempt lock two keys, which are its only part.
func (g *rig) lockKeys(a, z string) {
	g.t.Helper()
	env, err := command.Encode(command.Header{Kind: command.KindPrewrite, SpanEpoch: 1}, &twophase.Prewrite{
		Attempt: attempt, Primary: key(a), Implicit: true, Parts: []twophase.Part{{First: key(a), Last: key(z)}},
		Writes: []mvcc.Write{{Key: key(a), Value: []byte("1")}, {Key: key(z), Value: []byte("1")}},
	})
	g.must(err)
	g.do(env, 500)
	if v := g.r.Visible(); v.Locks != 2 || v.ClosedTimestamp != 499 || !g.r.txnTable.Needed() {
		g.t.Fatalf("%d locks, settled up to %d", v.Locks, v.ClosedTimestamp)
	}
}

// A chain replica does not serve clean reads of keys that a transaction may have locked, even
// before it has applied the prewrite.
func TestKeysThatGetLockedAreNotClean(t *testing.T) {
	g := chained(t)
	env, err := command.Encode(command.Header{Kind: command.KindPrewrite, SpanEpoch: 1, Timestamp: 100},
		&twophase.Prewrite{
			Attempt: attempt, Primary: key("0"), Writes: []mvcc.Write{{Key: key("a"), Value: []byte("1")}},
		})
	g.must(err)
	if g.append(base.EntryCommand, env); g.clean("a") || !g.clean("b") {
		t.Errorf("a is being locked: clean %v; b is not: clean %v", g.clean("a"), g.clean("b"))
	}
}

// A replica that starts knows which transactions have locks in its range.
func TestTxnTableIsRebuiltAfterRestart(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.lockKeys("a", "z")
	o := g.r.opts
	o.State, o.Machine = g.r.state, g.m
	if v := New(o).Visible(); v.Locks != 2 || v.ClosedTimestamp != 499 {
		t.Errorf("after a restart, %d locks, settled up to %d", v.Locks, v.ClosedTimestamp)
	}
}

// After a split, the locks at and above the split key belong to the new range.
func TestTxnTableIsRebuiltAfterSplit(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.lockKeys("a", "z")
	g.do(splitAt(key("m")), 0)
	if right := g.env.split; right == nil || right.Locks != 1 || g.r.Visible().Locks != 1 {
		t.Fatalf("%d locks on the left; the new range begins with %+v", g.r.Visible().Locks, right)
	}
	env, err := command.Encode(command.Header{Kind: command.KindResolve, SpanEpoch: 2},
		&twophase.Resolve{Outcomes: []twophase.Outcome{
			{Attempt: attempt, Anchor: key("a"), Committed: 600, Spans: []base.Span{{Start: key("a"), End: key("m")}},
				Last: true},
		}})
	g.must(err)
	g.do(env, 0)
	if v := g.r.Visible(); v.Locks != 0 || v.ClosedTimestamp != 600 || g.r.txnTable.Needed() || g.value("a") != "1" {
		t.Errorf("%d locks are left, settled up to %d, and a is %q", v.Locks, v.ClosedTimestamp, g.value("a"))
	}
}

// A snapshot replaces the range's locks with its own, which may be none.
func TestTxnTableIsRebuiltAfterSnapshot(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.lockKeys("a", "z")
	mark := base.LogMark{Index: 90, Term: 9}
	s, f := g.arrived(mark, mark)
	s.State.FeatureLevel = command.Level
	f.onInstall = func() {
		b := g.eng.NewBatch(false)
		for _, family := range []keys.Family{keys.FamilyLock, keys.FamilyTxn} {
			g.must(b.DeleteRange(keys.FamilySpan(family, s.State.Descriptor.Span)))
		}
		g.must(b.Commit(false))
	}
	g.m.follow(102, g.m.st.LastIndex)
	g.turn(s)
	if v := g.r.Visible(); f.installed != 1 || v.Locks != 0 || v.ClosedTimestamp != 900 || g.r.txnTable.Needed() {
		t.Errorf("installed %d times; %d locks, settled up to %d", f.installed, v.Locks, v.ClosedTimestamp)
	}
}

// A write whose timestamp is below that of an earlier commit in the log gets a new timestamp before
// it is appended. Otherwise it would be rejected when applied, and pass through the log twice.
func TestWritesGetTimestampsAboveEarlierCommits(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	p, o := proposal(put("a", "1"))
	g.turn(p)
	early := g.take(0, 100, nil)
	outcome := twophase.Outcome{
		Attempt: base.Attempt{Expires: 1, Random: 1}, Committed: 150, Spans: []base.Span{base.PointSpan(key("b"))},
	}
	env, err := command.Encode(command.Header{Kind: command.KindResolve},
		&twophase.Resolve{Outcomes: []twophase.Outcome{outcome}})
	g.must(err)
	resolve, _ := proposal(env)
	g.turn(resolve)
	last := g.m.st.LastIndex
	g.turn(early)
	g.commit()
	if g.m.st.LastIndex != last {
		t.Fatal("the write was appended below the commit")
	}
	g.grant(200)
	g.commit()
	if o.done != 1 || o.result.Timestamp != 200 {
		t.Errorf("%v at %d", o, o.result.Timestamp)
	}
}
