package mvcc

import (
	"bytes"
	"cmp"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/property"
)

// lockingRange is a range whose deletes take span locks.
type lockingRange struct {
	view  *strictView
	locks SpanLocks
	live  int64
}

func (r *lockingRange) commit(at base.Timestamp) Commit {
	return Commit{At: at, Respond: true, Live: &r.live, SpanLocks: &r.locks}
}

func (r *lockingRange) reads(at base.Timestamp) Reads {
	return func(ops []Op) (list []RangeResult, err error) {
		list = make([]RangeResult, len(ops))
		for i := 0; i < len(ops) && err == nil; i++ {
			o := ops[i].Range
			o.At = cmp.Or(o.At, at)
			list[i], err = r.locks.Range(r.view, ops[i].Span, o, nil)
		}
		return list, err
	}
}

// twoPhase evaluates a transaction as a gateway does, and then locks and commits its writes.
func (r *lockingRange) twoPhase(txn *Txn, at base.Timestamp) (*TxnResult, error) {
	e, err := Evaluate(txn, r.reads(at-1))
	if err != nil {
		return nil, err
	}
	e.MaxListed = 1
	u, err := e.Update(r.reads(at - 1))
	if err != nil {
		return nil, err
	}
	c := r.commit(at)
	u.Snapshot, c.Touches = at-1, slices.Clone(u.Reads)
	for i := range u.Writes {
		c.Touches = append(c.Touches, u.Writes[i].Span())
	}
	if err := LockUpdate(r.view, u, base.Holder{At: at}, c); err != nil {
		return nil, err
	}
	if _, err := Unlock(r.view, base.Span{}, base.Attempt{}, true, c); err != nil {
		return nil, err
	}
	return e.Result, e.Finish(at-1, r.reads(at))
}

// Deletes with span locks have the same results, history and live bytes as deletes that write their
// tombstones at once, however late the tombstones follow.
func TestSpanLocksMatchImmediateDeletes(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		want, got := &lockingRange{view: newView()}, &lockingRange{view: newView()}
		step := func() {
			chunk, err := Chunk(got.view, got.locks.Unwritten().Span, 1, 1<<20)
			if err = cmp.Or(err, WriteTombstones(got.view, chunk, got.commit(0))); err != nil {
				t.Fatal(err)
			}
		}
		at := base.Timestamp(1)
		for range rapid.IntRange(1, 20).Draw(t, "txns") {
			txn := drawTxn(t, 1, at)
			txn.Any(func(op *Op) bool { // as in a keyspace, every span has an end
				if len(op.Span.End) == 0 {
					op.Span.End = bytes.Repeat([]byte{0xff}, 8)
				}
				return false
			})
			if withoutLeases(txn); Validate(txn) != nil {
				continue
			}
			at++
			wanted, _, refused := Apply(want.view, txn, want.commit(at))
			res, err := got.twoPhase(txn, at)
			if fault.KindOf(err) != fault.KindOf(refused) || err == nil && show(res) != show(wanted) {
				t.Fatalf("at %d got %v\n%s; want %v\n%s", at, err, show(res), refused, show(wanted))
			}
			if !got.locks.Empty() && rapid.Bool().Draw(t, "step") {
				step()
			}
		}
		for !got.locks.Empty() {
			step()
		}
		for ; at > 0; at-- {
			a, err := Range(got.view, base.Span{}, RangeOptions{At: at}, nil)
			b, _ := Range(want.view, base.Span{}, RangeOptions{At: at}, nil)
			if err != nil || show(a) != show(b) || got.live != want.live {
				t.Fatalf("%v, at %d there is\n%s; want\n%s; live bytes: %d, want %d",
					err, at, show(a), show(b), got.live, want.live)
			}
		}
	})
}
