package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// held has a backup hold the range of a replica that serves.
func (g *rig) held() *outcome {
	g.t.Helper()
	o := new(outcome)
	g.turn(&Hold{Backup: 1, Duration: 250 * time.Millisecond, Done: func(_ base.Span, err error) {
		o.done++
		o.err = err
	}})
	return o
}

// release ends the hold after a snapshot, as of a moment.
func release(at base.Timestamp) (*Release, *outcome) {
	b, o := barrier(at)
	return &Release{ReadIndex: *b, Backup: 1}, o
}

// Writes appended before a hold are part of the backup. Writes during the hold are not, even if
// they already had a timestamp (S7).
func TestARangeIsHeldUntilItsSnapshotIsTaken(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.m.lease = true
	before, o1 := proposal(put("a", "before"))
	g.turn(before)
	g.grant(100)
	stamped, o2 := proposal(put("a", "after"))
	g.turn(stamped)
	still := g.held()
	if still.done != 0 {
		t.Fatalf("it is still although a write is not applied: %v", still)
	}
	g.grant(101)
	g.commit()
	if still.done != 1 || still.err != nil || o1.done != 1 || o2.done != 0 || g.value("a") != "before" {
		t.Fatalf("still: %v, the write before: %v, the one after: %v", still, o1, o2)
	}
	during, o3 := proposal(put("b", "during"))
	g.turn(during)
	if last := g.m.st.LastIndex; last != g.r.state.Applied.Index || len(g.env.asks) != 0 {
		t.Fatalf("something was appended, up to %d, or asks for a stamp", last)
	}
	g.now = g.now.Add(20 * time.Millisecond)
	let, o4 := release(500)
	g.turn(let)
	if o4.done != 1 || o4.err != nil || let.HeldFor.Truncate(time.Millisecond) != 20*time.Millisecond {
		t.Fatalf("the end of the hold: %v, after %v", o4, let.HeldFor)
	}
	g.grant(499) // it was on its way when the moment was issued
	if len(g.env.asks) == 0 {
		t.Fatal("a write got a stamp that is not above the moment of the backup")
	}
	g.grant(1000)
	g.commit()
	if o2.done != 1 || o3.done != 1 || g.value("a") != "after" || g.value("b") != "during" {
		t.Errorf("what was held: %v, %v", o2, o3)
	}
}

// A range with locks has not drained. The transaction that holds them can finish, but no new one
// can begin.
func TestAHeldRangeWaitsForTransactions(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.lockKeys("a", "z")
	env, err := command.Encode(command.Header{Kind: command.KindPrewrite, SpanEpoch: 1}, &twophase.Prewrite{
		Attempt: base.Attempt{Expires: attempt.Expires, Random: 8}, Primary: key("b"), Implicit: true,
		Parts:  []twophase.Part{{First: key("b"), Last: key("b")}},
		Writes: []mvcc.Write{{Key: key("b"), Value: []byte("1")}},
	})
	g.must(err)
	again := append([]byte(nil), env...)
	early, o1 := proposal(env)
	g.turn(early)
	still := g.held()
	g.grant(700) // what is appended now would lock keys for as long as the hold lasts
	p, o2 := proposal(again)
	g.turn(p)
	if o1.kind() != fault.Locked || o2.kind() != fault.Locked || still.done != 0 {
		t.Fatalf("a transaction that waited for its timestamp: %v; one that came later: %v; still: %v", o1, o2, still)
	}
	resolve, err := command.Encode(command.Header{Kind: command.KindResolve, SpanEpoch: 1},
		&twophase.Resolve{Outcomes: []twophase.Outcome{
			{Attempt: attempt, Anchor: key("a"), Committed: 600, Spans: []base.Span{{Start: key("a"), End: key("zz")}},
				Last: true},
		}})
	g.must(err)
	g.do(resolve, 0)
	if still.done != 1 || still.err != nil {
		t.Errorf("still: %v", still)
	}
}

// A hold ends when it expires or when the term ends. The node's snapshot is then invalid.
func TestReleaseFailsAfterHoldEnded(t *testing.T) {
	for name, end := range map[string]func(*rig){
		"its time is over": func(g *rig) { g.tick(300 * time.Millisecond) },
		"another one orders": func(g *rig) {
			g.m.follow(102, 99)
			g.turn()
		},
		"and this one again": func(g *rig) {
			g.m.follow(102, 99)
			g.turn()
			g.serve()
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, userRange)
			g.serve()
			if still := g.held(); still.done != 1 || still.err != nil {
				t.Fatal(still)
			}
			end(g)
			let, o := release(500)
			if g.turn(let); o.done != 1 || o.kind() != fault.Busy {
				t.Errorf("the end of the hold: %v", o)
			}
		})
	}
}

// A deposed leader may not know that it was deposed, so it must confirm its leadership after the
// backup timestamp was issued.
func TestReleaseConfirmsLeadership(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.held()
	let, o := release(500)
	if g.turn(let); o.done != 0 {
		t.Fatalf("without a lease and a round: %v", o)
	}
	g.m.follow(102, 99)
	if g.turn(); o.done != 1 || o.kind() != fault.NotLeader {
		t.Errorf("%v", o)
	}
}

// Reads continue during a hold, even if a write is waiting for a new timestamp, because
// transactions read before they release their locks.
func TestReadsContinueDuringHold(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.m.lease = true
	g.do(put("a", "1"), 100)
	late, _ := proposal(put("a", "2"))
	g.turn(late)
	g.grant(99)
	g.held()
	b, o := barrier(200)
	if g.turn(b); o.done != 1 || o.err != nil || o.reply == (wire.ReadIndexReply{}) {
		t.Errorf("%v", o)
	}
}

// An ack that arrives after the backup timestamp must not be in the backup, because the keys that
// its consumer wrote just before are not in it either.
func TestAcksWaitForABackup(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	g.m.lease = true
	g.do(createGroup(1), 100)
	g.do(publish("a", 0), 101)
	g.held()
	p, o := proposal(ack(1, base.Position{Seq: 0, DueMS: 1}))
	g.turn(p)
	if last := g.m.st.LastIndex; o.done != 0 || last != g.r.state.Applied.Index {
		t.Fatalf("it was appended: %v", o)
	}
	let, _ := release(500)
	g.turn(let)
	if g.commit(); o.done != 1 || o.err != nil {
		t.Errorf("%v", o)
	}
}
