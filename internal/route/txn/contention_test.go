package txn_test

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// busyKey has another client write a key before every commit, unless the key is reserved.
type busyKey struct {
	txn.Ranges
	t        *testing.T
	c        *routertest.Cluster
	key      string
	reserved bool
	writes   int
}

func (b *busyKey) Reserve(ctx context.Context, reservation *txn.Reservation) error {
	err := b.Ranges.Reserve(ctx, reservation)
	b.reserved = err == nil && slices.ContainsFunc(reservation.Spans, point(b.key).Overlaps)
	return err
}

func (b *busyKey) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (base.Timestamp, error) {
	const maxWrites = 10
	if !b.reserved && b.writes < maxWrites {
		if b.writes++; b.writes == maxWrites {
			b.t.Errorf("the transaction starves: it lost to %d writes in a row", b.writes)
		}
		if _, _, err := b.c.Txns[0].Txn(b.t.Context(), base.RequestAttempt{}, mvcc.OneOp(set(b.key, "1"))); err != nil {
			b.t.Error(err)
		}
	}
	return b.Ranges.Commit(ctx, by, u, items)
}

func TestOneShotFinishesOnBusyKey(t *testing.T) {
	for name, x := range map[string]*mvcc.Txn{
		"delete":  mvcc.OneOp(mvcc.Op{Kind: mvcc.OpDelete, Span: base.Span{Start: logical("a"), End: logical("z")}}),
		"compare": {Compares: []mvcc.Compare{is("stock", "1")}, Then: []mvcc.Op{set("a", "1")}},
	} {
		t.Run(name, func(t *testing.T) {
			c := routertest.New(t, "m")
			do(t, c, set("b", "1"), set("stock", "1"))
			by, _ := newRequest(t, c)
			r := &busyKey{Ranges: c.Txns[0].Ranges(), t: t, c: c, key: "stock"}
			if res, _, err := c.Txns[0].OneShot(t.Context(), r, by, x); err != nil || !res.Succeeded {
				t.Errorf("%+v, %v", res, err)
			}
		})
	}
}

func TestDecideFinishesOnBusyKey(t *testing.T) {
	c := routertest.New(t, "m")
	c.Txns[1].WrapRanges(func(r txn.Ranges) txn.Ranges { return &busyKey{Ranges: r, t: t, c: c, key: "stock"} })
	publish(t, c, 0, timeline.NewEvent{MessageID: "busy", OnlyIf: absent("stock")})
	if e := decided(t, c, 0, "busy"); e.Flags&timeline.FlagSkipped == 0 {
		t.Error("the guard missed the writes before its decision")
	}
}

// unreadableKey fails all reads of a key until it is healed.
type unreadableKey struct {
	txn.Ranges
	key    string
	why    error
	healed atomic.Bool
}

func (u *unreadableKey) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	if !u.healed.Load() && slices.ContainsFunc(reads, func(op mvcc.Op) bool {
		return op.Span.ContainsKey(logical(u.key))
	}) {
		return nil, 0, u.why
	}
	return u.Ranges.Range(ctx, reads, at)
}

// The first guard reads a healthy range first, as the other guards do, and then a key that cannot
// be read.
func TestDecidePassesGuardThatFails(t *testing.T) {
	locked := fault.New(fault.Locked, `key "secret" is locked`)
	locked.Holder = &base.Holder{Key: logical("secret")}
	for want, cause := range map[string]error{
		"range 3 does not respond": fault.New(fault.Deadline, `no response for "secret"`).
			OnRange(base.DefaultRange + 1),
		"has locked": locked,
		"too_large":  fault.New(fault.TooLarge, `"secret" is too large`),
	} {
		t.Run(want, func(t *testing.T) {
			c := routertest.New(t, "m")
			read(t, c, 1, 0, "a", "secret")
			r := &unreadableKey{key: "secret", why: cause}
			c.Txns[1].WrapRanges(func(inner txn.Ranges) txn.Ranges { r.Ranges = inner; return r })
			both := mvcc.Guard{
				Keyspace: base.DefaultKeyspace, Compares: []mvcc.Compare{{Span: point("a")}, {Span: point("secret")}},
			}
			publish(t, c, 0,
				timeline.NewEvent{MessageID: "stuck", OnlyIf: both.Append(nil)},
				timeline.NewEvent{MessageID: "same key", OnlyIf: absent("a")},
				timeline.NewEvent{MessageID: "same range", OnlyIf: absent("b")})
			decided(t, c, 0, "same key")
			decided(t, c, 0, "same range")
			list := c.Txns[1].Undecided(0)
			if len(list) != 1 || list[0].Count != 1 || list[0].Topic != 1 {
				t.Fatalf("the undecided guards are %+v", list)
			}
			text := list[0].Describe("reminders")
			if !strings.Contains(text, "topic reminders") || !strings.Contains(text, want) ||
				strings.Contains(text, "secret") {
				t.Errorf("the status reports %q", text)
			}
			r.healed.Store(true)
			decided(t, c, 0, "stuck")
			if list := c.Txns[1].Undecided(0); len(list) != 0 {
				t.Errorf("after the decision, the undecided guards are %+v", list)
			}
		})
	}
}

// inflow publishes another guarded event in partition 0 before every decision.
type inflow struct {
	txn.Ranges
	publish func()
}

func (f *inflow) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (base.Timestamp, error) {
	f.publish()
	return f.Ranges.Commit(ctx, by, u, items)
}

func TestDecideReachesLaterPartitionsUnderLoad(t *testing.T) {
	c := routertest.New(t, "m")
	read(t, c, 1, 0, "a", "z")
	more, done := make(chan struct{}), make(chan struct{})
	defer close(done)
	c.Txns[1].WrapRanges(func(r txn.Ranges) txn.Ranges {
		return &inflow{Ranges: r, publish: func() {
			for range 2 { // before and after the test publishes
				select {
				case more <- struct{}{}:
				case <-done:
				}
			}
		}}
	})
	publish(t, c, 0, timeline.NewEvent{OnlyIf: absent("a")})
	publish(t, c, 1, timeline.NewEvent{MessageID: "quiet", OnlyIf: absent("z")})
	for range 1000 {
		<-more
		if !find(t, c, 1, timeline.Ref{MessageID: "quiet"}).Undecided() {
			return
		}
		publish(t, c, 0, timeline.NewEvent{OnlyIf: absent("a")})
		<-more
	}
	t.Error("the guard in partition 1 starves")
}
