package replica

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// request names a request by its age: those with lower numbers are older.
func request(n uint64) base.RequestAttempt {
	return base.RequestAttempt{Request: base.RequestID{Client: n, Number: base.RequestNumberAt(400)}}
}

func (g *rig) encode(k command.Kind, by base.RequestAttempt, body any) []byte {
	g.t.Helper()
	env, err := command.Encode(command.Header{Kind: k, RequestAttempt: by, SpanEpoch: 1}, body)
	g.must(err)
	return env
}

func (g *rig) resolve(id base.Attempt, at base.Timestamp, a, z string) {
	g.t.Helper()
	g.do(g.encode(command.KindResolve, base.RequestAttempt{}, &twophase.Resolve{Outcomes: []twophase.Outcome{
		{Attempt: id, Anchor: key(a), Committed: at,
			Spans: []base.Span{{Start: key(a), End: base.PointSpan(key(z)).End}}, Last: true},
	}}), 0)
}

// A write that conflicts with a lock waits at the leader, and succeeds once the lock is released.
// So does the prewrite of a transaction that is older than the lock's owner. A younger one is
// rejected (wait-die), because it may hold locks that the owner is waiting for.
func TestWritesWaitForLocks(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.anchored(500)
	part := func(id uint64, k string) []byte {
		return g.encode(command.KindPrewrite, request(id), &twophase.Prewrite{
			Attempt: base.Attempt{Expires: attempt.Expires, Random: id}, Primary: key(k), Implicit: true,
			Parts:  []twophase.Part{{First: key(k), Last: key(k)}},
			Writes: []mvcc.Write{{Key: key(k), Value: []byte("part")}},
		})
	}
	ms := int64(500)
	send := func(env []byte) *outcome {
		p, o := proposal(env)
		g.turn(p)
		ms++
		g.grant(base.TimestampAt(ms))
		g.commit()
		return o
	}
	if o := send(part(5, "a")); o.done != 1 || o.result.Rejection != nil {
		t.Fatal(o)
	}
	younger, older, plain, free := send(part(6, "a")), send(part(4, "a")), send(put("a", "put")), send(put("b", "put"))
	if younger.done != 1 || younger.result.Rejection == nil || younger.result.Rejection.Kind != fault.Locked {
		t.Errorf("a younger transaction: %v", younger)
	}
	if older.done+plain.done != 0 || free.done != 1 || g.r.Visible().LockWaiters != 2 {
		t.Fatalf("%d wait; an older transaction: %v, a put: %v, another key: %v",
			g.r.Visible().LockWaiters, older, plain, free)
	}
	g.resolve(base.Attempt{Expires: attempt.Expires, Random: 5}, base.TimestampAt(ms), "a", "a")
	ms++
	g.grant(base.TimestampAt(ms))
	g.commit()
	if older.done != 1 || older.result.Rejection != nil || plain.done != 0 || g.value("a") != "part" {
		t.Fatalf("then the older transaction: %v, the put: %v", older, plain)
	}
	g.resolve(base.Attempt{Expires: attempt.Expires, Random: 4}, 0, "a", "a")
	ms++
	g.grant(base.TimestampAt(ms))
	g.commit()
	if plain.done != 1 || plain.result.Rejection != nil || g.value("a") != "put" || g.r.Visible().LockWaiters != 0 {
		t.Errorf("at last the put: %v, a is %q", plain, g.value("a"))
	}
}

// A write waits while another transaction has reserved its keys, until that transaction commits.
// The wait queue does not survive a change of leader.
func TestWritesWaitForReservations(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.anchored(500)
	first := request(1)
	had := 0
	g.turn(&Reservation{Request: wire.Reservation{
		First: first.Request, Request: first.Request, Spans: []base.Span{base.PointSpan(key("a"))},
	}, Done: func(err error) {
		g.must(err)
		had++
	}})
	p, plain := proposal(put("a", "put"))
	g.turn(p)
	g.grant(base.TimestampAt(501))
	g.commit()
	if had != 1 || plain.done != 0 {
		t.Fatalf("the turn was given %d times, and a put beside it was %v", had, plain)
	}
	g.do(g.encode(command.KindUpdate, first,
		&mvcc.Update{Writes: []mvcc.Write{{Key: key("a"), Value: []byte("mine")}}}), base.TimestampAt(502))
	g.grant(base.TimestampAt(503))
	g.commit()
	if plain.done != 1 || plain.result.Rejection != nil || g.value("a") != "put" {
		t.Errorf("after the turn, the put was %v", plain)
	}
}

// A prewrite whose read set has changed is rejected permanently, even while another transaction has
// reserved the keys. Its client can then restart and make its own reservation.
func TestStalePrewriteDoesNotWaitForReservation(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.anchored(500)
	g.do(put("a", "put"), base.TimestampAt(501))
	by := request(1).Request
	g.turn(&Reservation{
		Request: wire.Reservation{First: by, Request: by, Spans: []base.Span{base.PointSpan(key("a"))}}, Done: g.must,
	})
	for i, want := range []fault.Kind{fault.Conflict, fault.Locked} {
		snapshot := 500 + int64(i)
		p, o := proposal(g.encode(command.KindPrewrite, request(2), &twophase.Prewrite{
			Attempt: attempt, Primary: key("a"), Implicit: true,
			Parts:    []twophase.Part{{First: key("a"), Last: key("a")}},
			Snapshot: base.TimestampAt(snapshot), Reads: []base.Span{base.PointSpan(key("a"))},
			Writes: []mvcc.Write{{Key: key("a")}},
		}))
		g.turn(p)
		g.grant(base.TimestampAt(snapshot + 10))
		g.commit()
		if got := fault.KindOf(o.result.Outcome(o.err)); o.done != 1 || got != want {
			t.Errorf("with snapshot %d: %v, not %v", snapshot, o, want)
		}
	}
}

// No command waits beyond its deadline, and the queue's length is limited.
func TestLockWaitQueueIsBoundedInTimeAndLength(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.lockKeys("a", "z")
	var last *outcome
	for i := range maxLockWaiters + 1 {
		p, o := proposal(put("a", "put"))
		p.Until = g.now.Add(time.Second)
		g.turn(p)
		g.grant(base.Timestamp(600 + i))
		g.commit()
		if last = o; i < maxLockWaiters && o.done != 0 {
			t.Fatalf("put %d: %v", i, o)
		}
	}
	if f := last.result.Rejection; last.done != 1 || f == nil || f.Kind != fault.Busy || f.RetryAfterMS == 0 ||
		!strings.Contains(f.Text, "128 writes") {
		t.Errorf("one too many: %v", last)
	}
	if g.tick(2e9); g.r.Visible().LockWaiters != 0 {
		t.Errorf("%d still wait", g.r.Visible().LockWaiters)
	}
}

// A transaction that involves only events of one range is a single command. A retry of that command
// is deduplicated.
func TestEventsOfOneRangeAreOneCommand(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	g.anchored(500)
	in := base.PartitionID{Topic: topic}
	anchor := keys.Partition(in)
	env := g.encode(command.KindPrewrite, request(1), &twophase.Prewrite{
		Attempt: attempt, Primary: anchor, Implicit: true, Parts: []twophase.Part{{First: anchor, Last: anchor}},
		Items: []timeline.Item{{Partition: in, Publish: &timeline.NewEvent{Payload: []byte("x")}}},
	})
	again := append([]byte(nil), env...)
	a := g.do(env, base.TimestampAt(501)).result.Responses[0]
	if !a.Done || a.At != base.TimestampAt(501) || g.r.Visible().Locks != 0 || g.r.txnTable.Needed() {
		t.Errorf("answered %+v; %d locks are left", a, g.r.Visible().Locks)
	}
	if b := g.do(again, base.TimestampAt(502)).result.Responses[0]; !b.Done || b.At != a.At {
		t.Errorf("answered %+v, and then %+v", a, b)
	}
}
