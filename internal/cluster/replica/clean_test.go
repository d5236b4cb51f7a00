package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// clean says whether a key may be read at once.
func (g *rig) clean(name string) bool { return g.allows(g.now, base.PointSpan(key(name))) }

func (g *rig) allows(now clock.Mono, read base.Span) bool {
	return g.r.Visible().Clean.Allows(func() clock.Mono { return now }, read, 0)
}

// chained returns a rig whose machine lets it read at once for a minute.
func chained(t *testing.T) *rig {
	g := newRig(t, userRange)
	g.lease()
	g.serve()
	return g
}

// lease has the replica take part in a chain, while its node has a lease for a minute.
func (g *rig) lease() {
	g.m.st.Active, g.m.st.LeaseAfter = true, g.now
	g.leased = [2]clock.Mono{g.now + 1, g.now.Add(time.Minute)}
}

// append orders an entry that is not committed yet.
func (g *rig) append(typ base.EntryType, data []byte) {
	g.t.Helper()
	g.m.push(typ, g.m.st.Term, data)
	g.turn()
}

func TestReadsAreCleanUnlessAnUnappliedEntryTouchesTheKey(t *testing.T) {
	g := chained(t)
	if !g.clean("a") || !g.clean("b") {
		t.Fatal("nothing is written, and yet a read may not go on")
	}
	g.append(base.EntryCommand, stamped(put("a", "value"), 100))
	g.append(base.EntryNoop, nil)
	if g.clean("a") || !g.clean("b") {
		t.Errorf("a is being written: clean %v; b is not: clean %v", g.clean("a"), g.clean("b"))
	}
	if all := base.PointSpan(key("a")); g.allows(g.now, base.Span{Start: all.Start, End: key("c")}) {
		t.Error("a span that holds a is clean")
	}
	g.commit()
	if !g.clean("a") || g.value("a") != "value" {
		t.Errorf("after the write is applied: clean %v, value %q", g.clean("a"), g.value("a"))
	}
}

// Reads run concurrently with applying a write, so the key becomes clean only once the new value is
// visible.
func TestAKeyIsCleanOnceItsWriteIsVisible(t *testing.T) {
	g := chained(t)
	g.append(base.EntryCommand, stamped(put("a", "value"), 100))
	confirming := false
	g.applying = func() {
		if confirming = true; g.clean("a") {
			t.Error("a is clean before its new value is visible")
		}
	}
	if g.commit(); !confirming || !g.clean("a") {
		t.Errorf("the write is applied: %v; a is clean: %v", confirming, g.clean("a"))
	}
}

// A split moves keys to another range, so no key is clean while a split is unapplied.
func TestNothingIsCleanDuringASplit(t *testing.T) {
	g := chained(t)
	env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: 1},
		&command.Split{Key: key("m"), Right: 9, ConfigEpoch: 1})
	g.must(err)
	g.append(base.EntryCommand, env)
	if g.clean("a") || g.clean("z") {
		t.Error("a read may go on during a split")
	}
}

// Entries from a new head replace uncommitted ones, whose keys then become clean again.
func TestReplacedEntriesLeaveKeysClean(t *testing.T) {
	g := chained(t)
	keep := g.m.st.LastIndex
	g.append(base.EntryCommand, stamped(put("a", "value"), 100))
	g.m.follow(102, keep, stamped(put("b", "value"), 101))
	g.turn()
	if !g.clean("a") || g.clean("b") {
		t.Errorf("a was replaced: clean %v; b is being written: clean %v", g.clean("a"), g.clean("b"))
	}
}

// A replica that joins an epoch does not know the write sets of the entries already in its log.
func TestCleanTreatsPreexistingEntriesAsDirty(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.append(base.EntryCommand, stamped(put("a", "value"), 100))
	if g.r.clean.suffix.Load() != nil {
		t.Fatal("a replica that takes part in no chain notes what is written")
	}
	g.lease()
	g.append(base.EntryCommand, stamped(put("b", "value"), 101))
	if g.clean("z") {
		t.Error("a read may go on before old entries are applied")
	}
	g.append(base.EntryCommand, stamped(put("c", "value"), 102))
	g.m.commitTo(g.m.st.LastIndex - 1)
	g.turn()
	if !g.clean("a") || !g.clean("z") || g.clean("c") {
		t.Errorf("clean: a %v, z %v, and c, which is being written, %v", g.clean("a"), g.clean("z"), g.clean("c"))
	}
}

func TestCleanReadsStopWhenNoLongerSafe(t *testing.T) {
	g := chained(t)
	if read := base.PointSpan(key("a")); !g.allows(g.leased[1]-1, read) || g.allows(g.leased[1], read) {
		t.Error("the permission does not end with the lease")
	}
	if g.leased[1] = g.now.Add(time.Hour); !g.allows(g.now.Add(time.Minute), base.PointSpan(key("a"))) {
		t.Error("a replica at rest does not use the next lease")
	}
	g.m.st.LeaseAfter = g.leased[0]
	if g.turn(Retire{}); g.clean("a") {
		t.Error("the lease answers an old report, and it still counts")
	}
	g.leased[0]++
	if !g.clean("a") {
		t.Error("the next lease does not count")
	}
	g.m.st.LeaseAfter = 0
	if g.turn(Retire{}); g.clean("a") {
		t.Error("the machine took the permission back, and it still holds")
	}
	g.m.st.LeaseAfter = g.leased[0] - 1
	if g.tick(100 * time.Millisecond); !g.clean("a") {
		t.Error("an idle replica does not hear that it may read again")
	}
	g.m.st.Active, g.m.st.Fenced = false, true
	if g.turn(Retire{}); g.clean("a") || !g.r.Visible().Fenced {
		t.Error("a replica that takes no part reads on")
	}
}

// A read may tolerate missing writes to its keys, but never a missing split.
func TestCleanAllowsBoundedNumberOfMissingWrites(t *testing.T) {
	g := chained(t)
	for i := range 3 {
		g.append(base.EntryCommand, stamped(put("a", "value"), base.Timestamp(100+i)))
		g.append(base.EntryCommand, stamped(put("b", "value"), base.Timestamp(200+i)))
	}
	allows := func(behind uint32) bool {
		return g.r.Visible().Clean.Allows(func() clock.Mono { return g.now }, base.PointSpan(key("a")), behind)
	}
	if allows(2) || !allows(3) {
		t.Errorf("3 writes are missing; may go on if 2 may be: %v, if 3 may be: %v", allows(2), allows(3))
	}
	env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: 1},
		&command.Split{Key: key("m"), Right: 9, ConfigEpoch: 1})
	g.must(err)
	if g.append(base.EntryCommand, env); allows(1000) {
		t.Error("a read may go on during a split")
	}
}

// Clean reads are the purpose of chain replication, so their cost matters.
func TestCleanReadsAllocateNothing(t *testing.T) {
	g := chained(t)
	g.append(base.EntryCommand, stamped(put("b", "value"), 100))
	var now clock.Clock = clock.NewManual(0)
	v, m := g.r.Visible(), &wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: base.PointSpan(key("a"))}}}
	clean := 0
	if n := testing.AllocsPerRun(100, func() {
		if v.LocalPath(now.Mono, m) == wire.PathClean {
			clean++
		}
	}); n != 0 || clean == 0 {
		t.Errorf("%v allocations, %d clean reads", n, clean)
	}
}

func TestCleanAgeCountsFromLatestReadIndexRequest(t *testing.T) {
	var c Clean
	if _, known := c.Age(10); known {
		t.Error("nobody has asked, and the age is known")
	}
	c.MarkFresh(5)
	c.MarkFresh(3) // its answer came late
	if age, known := c.Age(10); age != 5 || !known {
		t.Errorf("the age is %v, %v", age, known)
	}
}

// Entries that a replica receives to catch up count as repair traffic. Later writes that pass
// through it do not.
func TestRepairsByTheLogAreCounted(t *testing.T) {
	repaired := 0
	g := newRig(t, userRange, func(o *Options) {
		o.Observe = observe.Join(observe.Listener{Repaired: func(r observe.Repair) {
			if r.By == observe.ByLog {
				repaired += r.Bytes
			}
		}})
	})
	g.m.st.Active, g.m.st.Role = true, base.RoleSyncing
	g.turn(Retire{})
	g.append(base.EntryCommand, stamped(put("a", "value"), 100))
	if got := repaired; got == 0 {
		t.Error("an entry that the replica lacked counts nothing")
	}
	g.m.st.Role = base.RoleServing
	g.turn(Retire{})
	repaired = 0
	if g.append(base.EntryCommand, stamped(put("a", "value"), 101)); repaired != 0 {
		t.Errorf("a new write counts as %d bytes of repair", repaired)
	}
}
